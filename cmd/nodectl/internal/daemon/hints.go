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
	if prefix := "data folder " + cfg.Dir; !strings.Contains(err.Error(), prefix) {
		err = fmt.Errorf("%s: %w", prefix, err)
	}
	err = fmt.Errorf("node %s: %w", cfg.Name, err)

	hinted, hasHint := errors.AsType[*hints.Error](err)
	_, isLogDamaged := errors.AsType[*node.DamagedLogError](err)
	_, isSocketError := errors.AsType[*node.SocketError](err)
	switch osHint := localdevice.OSErrorHint(err); {
	case hasHint:
		return cli.WithHint(hinted.Hint, err)
	case errors.Is(err, node.ErrInUse):
		return cli.WithHint("one process has a data folder at a time: stop the other one", err)
	case osHint != "":
		return cli.WithHint(osHint, err)
	case errors.Is(err, fs.ErrNotExist) && !isLogDamaged: // a Raft log with a missing file needs the repair hint below
		return cli.WithHint("make or mount the folder that the error names, or name another", err)
	case isSocketError:
		return cli.WithHint(
			"correct the setting socket: it needs a path that no file has and at which no program listens", err)
	}
	return cli.WithHint(
		"repair or restore what the error names, and start again. Only if that is impossible: nodectl cluster remove "+
			cfg.Name+" on another node, then start with an empty data folder"+hints.KeepDataDir+
			", and join, as the plan of nodectl node replace does", err)
}
