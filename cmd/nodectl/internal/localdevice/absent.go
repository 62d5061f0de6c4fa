package localdevice

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm/drivers"
)

// errAbsent means that no file is where the URI of a software device says. Opening the device
// would make one.
var errAbsent = errors.New("there is no such device")

const missingDirHint = "make the folder that the device's URI names, or mount it, or correct the URI"

// checkExists returns an errAbsent if opening the device would make it.
func (l *Local) checkExists() error {
	path := drivers.Absent(l.cfg.Device)
	if path == "" {
		return nil
	}
	hint := "correct the URI, or make the device: nodectl device init --device URI"
	switch {
	case l.configPath != "" && l.nodeHasRun():
		hint = "put its file back; if that is lost, start the node, which makes a blank device, then nodectl device replace --node NODE --reason TEXT"
	case !exists(filepath.Dir(path)) && !l.nodeCreatesDir(path):
		hint = missingDirHint
	case l.configPath != "":
		hint = "start the node, which makes it (nodectl run), or make it as the node's user: nodectl device init --config FILE"
	}
	return cli.WithHint(hint, fmt.Errorf("device %s: %w", drivers.Redact(l.cfg.Device), errAbsent))
}

// nodeHasRun reports whether the node of --config has started before.
func (l *Local) nodeHasRun() bool { return exists(filepath.Join(l.cfg.Dir, "identity")) }

// nodeCreatesDir reports whether the node of --config makes the folder of its device itself.
func (l *Local) nodeCreatesDir(path string) bool {
	return l.configPath != "" && filepath.Dir(path) == l.cfg.Dir
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

// diagnoseAbsent is the finding of the doctor for a device that is absent. A node that has never run
// makes its device when it starts, if it has its seal secret and the folder.
func (l *Local) diagnoseAbsent(ctx context.Context, err error) Finding {
	path := drivers.Absent(l.cfg.Device)
	if l.configPath == "" || l.nodeHasRun() || !exists(filepath.Dir(path)) && !l.nodeCreatesDir(path) {
		return Finding{"device", VerdictBroken, err.Error(), l.App.HintFor(err)}
	}
	if l.cfg.SealSource != "prompt" { // the node asks for that one when it starts
		seal, err := l.readSealSecret(ctx)
		if err != nil {
			return Finding{"device", VerdictBroken, err.Error(), l.App.HintFor(err)}
		}
		seal.Wipe()
	}
	return Finding{"device", VerdictOK, "there is none yet: the node makes its device when it first starts", ""}
}
