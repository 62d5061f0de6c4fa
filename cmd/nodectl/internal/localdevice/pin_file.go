package localdevice

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/secretstore"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// A pinFile is the pending replacement of the file from which a node reads a PIN. Its zero value stands for a PIN that
// has no known file, and replaces nothing.
type pinFile struct {
	stored secretstore.File
	staged *atomicfile.File
}

// stagePINFile prepares to write pin to the source that the URI of cfg.Device names for this kind of PIN.
func stagePINFile(
	ctx context.Context, cfg *settings.Config, configPath string, kind pinKind, pin *secret.Bytes,
) (pinFile, error) {
	source := pinSourceOf(cfg.Device, kind)
	stored := secretstore.Locate(source, configPath)
	if info, err := os.Stat(stored.Path); err != nil || !info.Mode().IsRegular() {
		return pinFile{}, nil // for example, another program serves the PIN through a pipe
	}
	if cfg.Scratch != cfg.Device && pinSourceOf(cfg.Scratch, kind) == source {
		return pinFile{}, cli.WithHint("copy the file, and name the copy in the URI of scratch",
			fmt.Errorf("cannot replace %s, because it also holds the scratch device's %s", stored.Path, kind))
	}
	content, err := stored.Encode(ctx, pin)
	if err != nil {
		return pinFile{}, err
	}
	defer secret.Wipe(content)
	staged, err := stored.Stage(content)
	return pinFile{stored, staged}, err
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
