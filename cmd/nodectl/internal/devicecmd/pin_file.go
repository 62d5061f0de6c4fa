package devicecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// A pinFile is the pending replacement of the file from which a node reads a PIN. Its zero value stands for a PIN that
// has no known file, and replaces nothing.
type pinFile struct {
	stored settings.SecretFile
	staged *atomicfile.File
}

// stagePINFile prepares to write pin to the source that the URI device names for this kind of PIN. If it names none,
// that of the same device in the node's configuration is used.
func stagePINFile(
	ctx context.Context, node sealcmd.LocalNode, device string, kind pinKind, pin *secret.Bytes,
) (pinFile, error) {
	source := pinSourceOf(device, kind)
	var otherSources []string
	for _, configured := range []string{node.Device, node.Scratch} {
		if withoutQuery(configured) == withoutQuery(device) {
			source = cmp.Or(source, pinSourceOf(configured, kind))
		} else {
			otherSources = append(otherSources, pinSourceOf(configured, kind))
		}
	}
	stored := settings.LocateSecret(source, node.Path)
	if info, err := os.Stat(stored.Path); err != nil || !info.Mode().IsRegular() {
		return pinFile{}, nil // for example, another program serves the PIN through a pipe
	}
	if slices.Contains(otherSources, source) {
		return pinFile{}, cli.WithHint("copy the file, and give the URIs of device and scratch one file each",
			fmt.Errorf("cannot replace %s, because it also holds the %s of the node's other device", stored.Path, kind))
	}
	staged, err := stored.Stage(ctx, pin)
	if errors.Is(err, fs.ErrPermission) {
		err = cli.WithHint("nothing was changed: run the command as root", err)
	}
	return pinFile{stored, staged}, err
}

// withoutQuery returns the part of a URI that identifies the device.
func withoutQuery(uri string) string {
	device, _, _ := strings.Cut(uri, "?")
	return device
}

// loadNode returns the configuration in --config, or else that of the installed node, regardless of --device. It is
// empty if there is no such file or it cannot be read, as for a device that belongs to no node.
func (l *Local) loadNode(ctx context.Context) sealcmd.LocalNode {
	var node sealcmd.LocalNode
	node.Path, _ = filepath.Abs(cmp.Or(l.configPath, settings.ServiceConfig))    // a failure is noticed below
	if info, err := os.Stat(node.Path); err != nil || !info.Mode().IsRegular() { // a pipe can be read only once
		return sealcmd.LocalNode{}
	}
	if node.Load(ctx, &cobra.Command{}, l.App.Getenv, node.Path) != nil {
		return sealcmd.LocalNode{}
	}
	return node
}

// pinSourceOf returns the source that a device's URI names for this kind of PIN, or "".
func pinSourceOf(uri string, kind pinKind) string {
	_, query, _ := strings.Cut(uri, "?")
	values, _ := url.ParseQuery(strings.ReplaceAll(query, "+", "%2B")) // the drivers report a malformed query
	if kind == soPIN {
		return values.Get("so-pin-source")
	}
	return values.Get("pin-source")
}

// commit replaces the file. The device must have accepted the new PIN.
func (f pinFile) commit() error {
	if f.staged == nil {
		return nil
	}
	if err := f.stored.Commit(f.staged); err != nil {
		return cli.WithHint("write the new PIN to that file before the node restarts",
			fmt.Errorf("the device has the new PIN, but %s could not be replaced: %w", f.stored.Path, err))
	}
	return nil
}

// explainInterruption adds a hint to err, the failure of a PIN change, if the device may have accepted the change.
func (f pinFile) explainInterruption(ctx context.Context, err error) error {
	if f.staged == nil || ctx.Err() == nil {
		return err
	}
	return cli.WithHint("the device may have the new value, while "+f.stored.Path+" has the old one: "+
		"keep both until you know which one the device accepts", err)
}

func (f pinFile) discard() {
	if f.staged != nil {
		f.staged.Discard()
	}
}

// report prints the result of a successful change.
func (f pinFile) report(a *cli.App, kind pinKind) error {
	if f.staged == nil {
		return a.ReportSuccess(api.Ack{}, "the %s was changed: also update the source from which the node reads it", kind)
	}
	return a.ReportSuccess(api.Ack{}, "the %s was changed, and stored in %s", kind, f.stored.Path)
}
