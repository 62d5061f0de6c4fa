package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm/drivers"
)

// errAbsent means that the file named by a software device's URI does not exist. Opening the device would
// create a blank one.
var errAbsent = errors.New("there is no such device")

// checkExists returns an error that wraps errAbsent if opening the device would create it.
func (l *Local) checkExists() error {
	path := drivers.Absent(l.cfg.Device) // the path of the missing file, if any
	if path == "" {
		return nil
	}
	hint := "correct the URI, or create the device: nodectl device init --device URI"
	switch {
	case l.nodeHasRun():
		// The node creates its device when it first starts, so the file has gone missing since.
		hint = "restore the device's file; if it is lost, start the node to create a blank device, " +
			"then run nodectl device replace --node NODE --reason TEXT"
	case l.needsDirCreated(path):
		hint = localdevice.MissingDirHint
	case l.configPath != "":
		hint = "start the node (nodectl run), which creates the device. " +
			"To create it by hand, run as the node's user: nodectl device init --config FILE"
	}
	return cli.WithHint(hint, fmt.Errorf("device %s: %w", drivers.Redact(l.cfg.Device), errAbsent))
}

// nodeHasRun reports whether the device comes from the configuration of a node that has been started before, which is
// the case if its data directory contains an identity file.
func (l *Local) nodeHasRun() bool {
	return l.cfg.Dir != "" && exists(filepath.Join(l.cfg.Dir, "identity"))
}

// needsDirCreated reports whether the directory of path is missing and the user must create it. A node
// creates only its own data directory.
func (l *Local) needsDirCreated(path string) bool {
	dir := filepath.Dir(path)
	isDataDir := l.configPath != "" && dir == l.cfg.Dir
	return !exists(dir) && !isDataDir
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

// diagnoseAbsent returns the finding for a software device that does not exist. That is not a fault if its
// node has never run: the node creates the device at startup, provided that the seal secret and the
// directory are available.
func (l *Local) diagnoseAbsent(ctx context.Context, err error) Finding {
	path := drivers.Absent(l.cfg.Device)
	if l.configPath == "" || l.nodeHasRun() || l.needsDirCreated(path) {
		return Finding{"device", VerdictBroken, err.Error(), l.App.HintFor(err)}
	}
	if l.cfg.SealSource != "prompt" { // do not prompt here; the node prompts when it starts
		seal, err := l.readSealSecret(ctx)
		if err != nil {
			return Finding{"device", VerdictBroken, err.Error(), l.App.HintFor(err)}
		}
		seal.Wipe()
	}
	return Finding{"device", VerdictOK, "does not exist yet: the node creates its device when it first starts", ""}
}
