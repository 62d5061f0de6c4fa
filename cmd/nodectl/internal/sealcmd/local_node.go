package sealcmd

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// A LocalNode is the configuration of a node on this machine. Its fields are empty if they are unknown.
type LocalNode struct {
	settings.Config
	Path string // the absolute path of the configuration file
}

// LoadLocalNode loads the configuration of the node to which a command sends a secret, and directs a to that node's
// socket unless the user has specified an address. configFlag is the value of --config. Without that flag, the
// service's configuration is used, provided that it exists and that the user has not addressed another node.
func LoadLocalNode(ctx context.Context, a *cli.App, configFlag string) (LocalNode, error) {
	n := LocalNode{Path: settings.ServiceConfig}
	if configFlag != "" {
		var err error
		if n.Path, err = filepath.Abs(configFlag); err != nil {
			return LocalNode{}, err
		}
	} else if _, err := os.Stat(n.Path); errors.Is(err, fs.ErrNotExist) {
		// A node in a container is configured by the environment, which the command shares.
		return LocalNode{Config: settings.Config{SealSource: a.Getenv("KEYCUSTODIAN_SEAL_SOURCE")}}, nil
	}
	address := a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "")
	if err := n.Load(ctx, &cobra.Command{}, a.Getenv, n.Path); err != nil {
		isAddressed := func(socket string) bool { return isSocketAt(address, socket) }
		if configFlag == "" && address != "" && !slices.ContainsFunc(a.LocalSockets, isAddressed) {
			return LocalNode{}, nil // the user of another node need not be able to read the service's file
		}
		return LocalNode{}, err
	}
	switch {
	case address == "":
		a.Addr = "unix:" + n.Socket
	case isSocketAt(address, n.Socket):
	case configFlag != "":
		return LocalNode{}, usage.Errorf("--addr or NODECTL_ADDR must be the socket of the node in --config, unix:%s",
			n.Socket)
	default:
		return LocalNode{}, nil
	}
	return n, nil
}

// isSocketAt reports whether a node's address refers to the Unix socket at path.
func isSocketAt(address, path string) bool {
	addressed, errAddressed := os.Stat(strings.TrimPrefix(address, "unix:"))
	configured, errConfigured := os.Stat(path)
	return errAddressed == nil && errConfigured == nil && os.SameFile(addressed, configured)
}
