package recovery

import (
	"context"
	"io"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// This file handles a node that has staged a restore, and then receives the restored state from the new leader instead
// of switching to it.

// Start starts a goroutine that completes a staged restore once the node has received its state through Raft.
func (in *Installer) Start(m *local.Membership) {
	const retryInterval = time.Minute
	n := in.Survivor.Node
	handleRolledBack(n)
	n.StartChangeLoop(m.State.Watch(fsm.TableCluster), retryInterval, func(context.Context) {
		if err := in.finishReceivedRestore(); err != nil {
			n.Logger().Warn("restore: cannot record that this node has the restored state, will retry", "error", err)
		}
	})
}

// finishReceivedRestore lifts the node's fence if its state has reached the incarnation of a staged restore, because
// the operators have signed that the node continues. It then records the restore as switched, so that it cannot lift
// the fence of a later one.
func (in *Installer) finishReceivedRestore() error {
	n := in.Survivor.Node
	isReceived := func(restore *acceptedRestore) bool {
		return restore.Phase == phaseStaged && restore.statement.Incarnation == n.View().Incarnation()
	}
	if !slices.ContainsFunc(in.readRestores(), isReceived) {
		return nil // the usual case, which need not wait for a switch to release in.mu
	}

	in.mu.Lock()
	defer in.mu.Unlock()
	accepted := in.readRestores()
	i := slices.IndexFunc(accepted, isReceived)
	if i < 0 || n.Err() != nil { // after a switch, FinishSwitch requires its own record to be the last
		return nil
	}
	if err := n.Files().Remove(local.FencedFile); err != nil {
		return err
	}
	accepted[i].Phase = phaseSwitched
	if err := accepted.saveWith(n, accepted[i]); err != nil {
		return err
	}
	if in.staged != nil && in.staged.statement == string(accepted[i].Signed.Statement) {
		in.dropStagedLocked()
	}
	n.Unfence()
	return nil
}

// PreserveHistory returns st as the state machine for the node's log. A node that has staged a restore may not switch
// to it, for example because its log has grown. If the other nodes form a majority, their leader overwrites that log
// with a snapshot. The machine then saves a backup of the old state, unless the snapshot contains it.
func (in *Installer) PreserveHistory(st *state.State) replog.Machine {
	return historyPreserver{State: st, installer: in}
}

type historyPreserver struct {
	*state.State
	installer *Installer
}

// Restore implements [replog.Machine].
func (p historyPreserver) Restore(snapshot io.Reader) error {
	before := p.Machine.State()
	if err := p.State.Restore(snapshot); err != nil {
		return err
	}
	after := p.Machine.State()
	changesIncarnation := before.Incarnation() != 0 && before.Incarnation() != after.Incarnation()
	if !changesIncarnation || len(p.installer.readRestores()) == 0 || after.Contains(before) {
		return nil
	}
	n := p.installer.Survivor.Node
	if err := p.installer.Survivor.Members.SaveDivergedState(before); err != nil {
		// Stopping would not help, because Raft has already stored the snapshot.
		n.Logger().Error("restore: this node had changes that the restored cluster does not, and cannot save them",
			"reason", err)
		return nil
	}
	n.Logger().Warn("restore: this node had changes that the restored cluster does not; " +
		"its old state was saved to diverged.backup in its data directory")
	return nil
}
