package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node"
)

// WithStartHint wraps a startup error with the node's name, its data directory and a hint on how to fix the problem.
// err must not be nil.
func WithStartHint(cfg *settings.Config, err error) error {
	var hinted *hints.Error
	var damaged *node.DamagedLogError
	var socket *node.SocketError
	if folder := "data folder " + cfg.Dir; !strings.Contains(err.Error(), folder) {
		err = fmt.Errorf("%s: %w", folder, err)
	}
	err = fmt.Errorf("node %s: %w", cfg.Name, err)

	switch hint := localdevice.OSErrorHint(err); {
	case errors.As(err, &hinted):
		return cli.WithHint(hinted.Hint, err)
	case errors.Is(err, node.ErrInUse):
		return cli.WithHint("one process has a data folder at a time: stop the other one", err)
	case hint != "":
		return cli.WithHint(hint, err)
	case errors.Is(err, fs.ErrNotExist) && !errors.As(err, &damaged):
		return cli.WithHint("make or mount the folder that the error names, or name another", err)
	case errors.As(err, &socket):
		return cli.WithHint(
			"correct the setting socket: it needs a path that no file has and at which no program listens", err)
	}
	return cli.WithHint(
		"repair or restore what the error names, and start again. Only if that is impossible: nodectl cluster remove "+
			cfg.Name+" on another node, then start with an empty data folder"+hints.KeepDataDir+
			", and join, as the plan of nodectl node replace does", err)
}
