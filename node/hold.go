package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// ErrHeld is the error with which a node refuses requests after [Hold]. A node whose own Raft log is missing or
// unusable also starts held, and its error then wraps the reason, such as a [DamagedLogError].
var ErrHeld = local.ErrHeld

var errHoldOnHostLog = errors.New("node: a node on a host program's log cannot be held")

// Hold marks the data directory of a stopped member, so that the node starts without Raft. A held node is unready,
// and serves no key. Its operators can only query its status, exchange plans, and restore the cluster. Use Hold if an
// entry of the log stops every node, or to return a working cluster to an older state.
//
// The hold lasts until a restore has replaced the node's log, or until [ReleaseHold] is called. Neither function
// requires the seal secret or the device. Both are idempotent, and fail with [ErrInUse] while the node is running.
func Hold(config Config) error {
	if config.Replica != nil {
		return errHoldOnHostLog
	}
	return changeHold(config, func(files datadir.Files) error {
		if _, err := files.Read(approval.OperatorsFile); err != nil {
			return fmt.Errorf("node: only a member of a cluster can be held, and this node has pinned no operators: %w", err)
		}
		return files.Write(local.HeldFile, nil)
	})
}

// ReleaseHold undoes [Hold], so that the node next starts with its log.
func ReleaseHold(config Config) error {
	return changeHold(config, func(files datadir.Files) error { return files.Remove(local.HeldFile) })
}

// changeHold calls change while the data directory is locked.
func changeHold(config Config, change func(datadir.Files) error) error {
	if config.Memory == nil { // openFiles would create a mistyped directory
		if _, err := os.Stat(filepath.Join(config.Dir, local.IdentityFile)); err != nil {
			return fmt.Errorf("node: %q is not the data directory of a node: %w", config.Dir, err)
		}
	}
	files, _, unlockDir, err := openFiles(&config)
	if err != nil {
		return err
	}
	defer unlockDir()
	if err := change(files); err != nil || config.Memory != nil {
		return err
	}
	return datadir.RestoreOwner(config.Dir) // the node's user could not read a file that root has created
}

// startIfHeld checks whether this member of cluster id is held, and if so starts it in place of [Node.enterCluster].
// It must be called before the node reports itself as unsealed, so that no request finds the hold missing.
//
// A held node never gets a membership. Its state is therefore empty, and no component that uses keys, releases shares
// or changes the device is started.
func (n *Node) startIfHeld(id dkek.ClusterID) error {
	if err := n.local.LoadHold(); err != nil || n.local.HeldErr() == nil {
		return err
	}
	if n.config.Replica != nil {
		return fmt.Errorf("%w: delete the file %q in its data directory", errHoldOnHostLog, local.HeldFile)
	}
	// Even a removed node may be held, so that the operators can undo its removal by a lying leader.
	for _, load := range []func() error{n.pins.CheckInitialised, n.local.LoadFence, n.members.Directory.Load} {
		if err := load(); err != nil {
			return err
		}
	}
	if err := replog.RecoverInterruptedReplace(n.logDir()); err != nil {
		return fmt.Errorf("node: open log: %w", err)
	}
	n.startSinksWithoutState(id)
	n.local.Logger().Warn("the node is waiting for a restore", "reason", ErrHeld)
	return nil
}

// enterClusterOrHold is like [Node.enterCluster], but holds the node if its own log is unusable. If the node exited,
// a cluster in which no log is usable could not be restored without root on every machine.
func (n *Node) enterClusterOrHold(ctx context.Context, id dkek.ClusterID) error {
	err := n.enterCluster(ctx, id)
	isBuildTooOld := errors.Is(err, fsm.ErrUnknownKind) // the log is intact, so the node must not be replaced
	if n.config.Replica != nil || isBuildTooOld || !replog.IsUnusable(err) {
		return err
	}
	if err := n.members.WatchRemoval(ctx); err != nil {
		return err
	}
	n.startSinksWithoutState(id) // first, because a held node sends its backup to operators
	n.local.HoldForUnusableLog(err)
	n.local.Logger().Error("the Raft log is unusable", "reason", n.local.HeldErr())
	return nil
}

// startSinksWithoutState starts the audit sinks of a held node, which record the downloads of its states.
func (n *Node) startSinksWithoutState(id dkek.ClusterID) {
	n.sinks.Start(&local.Membership{ID: id, State: state.New(id)})
}
