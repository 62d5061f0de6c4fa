package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// WithStartHint wraps a startup error with the node's name, its data directory and a hint on how to fix the problem.
// err must not be nil.
func WithStartHint(cfg *settings.Config, err error) error {
	if prefix := "data directory " + cfg.Dir; !strings.Contains(err.Error(), prefix) {
		err = fmt.Errorf("%s: %w", prefix, err)
	}
	err = fmt.Errorf("node %s: %w", cfg.Name, err)

	_, isSocketError := errors.AsType[*node.SocketError](err)
	switch osHint := localdevice.OSErrorHint(err); {
	case hints.Has(err):
		return err
	case errors.Is(err, node.ErrInUse):
		return hints.Wrap("stop the other process that is using this data directory", err)
	case errors.Is(err, syscall.EADDRINUSE):
		return hints.Wrap("stop the program that is using this port, or choose another port in the "+
			failedListenSetting(cfg, err)+" setting", err)
	case osHint != "":
		return hints.Wrap(osHint, err)
	case errors.Is(err, fs.ErrNotExist):
		return hints.Wrap("create or mount the missing directory, or configure a different one", err)
	case isSocketError:
		return hints.Wrap(
			"change the socket setting to a path that is not used by another file or program", err)
	}
	return hints.Wrap(
		"repair or restore what the error reports, and restart the node. "+
			"Only if that is impossible, run nodectl cluster remove "+cfg.Name+" on another node. "+
			"After the removal, start this node with an empty data directory"+hints.KeepDataDir+
			" and join it again, as nodectl node replace does", err)
}

// failedListenSetting returns the name of the setting with the address at which err reports a failure to listen.
func failedListenSetting(cfg *settings.Config, err error) string {
	netErr, ok := errors.AsType[*net.OpError](err)
	if !ok || netErr.Addr == nil {
		return "listen"
	}
	for name, address := range map[string]string{"api-listen": cfg.APIListen, "transit-listen": cfg.TransitListen} {
		resolved, err := net.ResolveTCPAddr("tcp", address)
		if err == nil && resolved.String() == netErr.Addr.String() {
			return name
		}
	}
	return "listen"
}
