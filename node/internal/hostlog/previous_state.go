package hostlog

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// The state from before a rollback is the evidence with which a restore undoes that rollback. The stand-in view and the
// node's copy of the state do not suffice to preserve it: a leader that has not detected the rollback continues to
// append commands, and both are then replaced.

// previousStateFile stores the state from before a rollback, as a snapshot, until a new incarnation starts.
const previousStateFile = "put-back-state"

// previousState caches the content of previousStateFile.
type previousState struct {
	mu        sync.Mutex
	view      *fsm.View // nil unless a rollback has been found since the start, and is unresolved
	isRemoved bool      // the file is known not to exist
}

// trackPreviousState preserves or discards the state from before a rollback, according to the result of
// [rollbackDetector.check]. It returns that state, or nil if there was no rollback.
func (l *Log) trackPreviousState(checkErr error) *fsm.View {
	p := &l.previous
	p.mu.Lock()
	defer p.mu.Unlock()
	if checkErr == nil && !p.isRemoved {
		p.view, p.isRemoved = nil, l.config.Files.Remove(previousStateFile) == nil // a failure is retried
	}
	if !errors.Is(checkErr, replog.ErrHostRestored) {
		return nil
	}
	p.isRemoved = false
	if p.view == nil {
		p.view = l.readPreviousState()
	}
	served := l.config.Replica.newestViewBeforeRollback()
	if p.view == nil || p.view.Incarnation() < served.Incarnation() {
		p.view = served
		if err := l.writePreviousState(served); err != nil {
			l.config.Logger.Error("cannot save the state from before the host program's rollback: "+
				hints.For(cause.PreviousStateUnsaved), "reason", err)
		}
	}
	return p.view
}

// newestViewBeforeRollback returns the newest state in memory from before a rollback. A restarted replica can be rolled
// back before the node has loaded its copy of the state, which is then the newer one.
func (r *Replica) newestViewBeforeRollback() *fsm.View {
	served, before := r.state.State(), r.viewBeforeRollback.Load()
	isStandIn := r.state.LagsBehind(served) // otherwise it can include entries from after the rollback
	if before == nil || (isStandIn && state.ViewPosition(before).Before(state.ViewPosition(served))) {
		return served
	}
	return before
}

// readPreviousState returns the state in previousStateFile, or nil if there is none or it is unreadable.
func (l *Log) readPreviousState() *fsm.View {
	machine := fsm.New()
	content, err := l.config.Files.Read(previousStateFile)
	if err == nil {
		err = machine.Restore(bytes.NewReader(content))
	}
	if err == nil {
		return machine.State()
	}
	if !errors.Is(err, fs.ErrNotExist) {
		l.config.Logger.Warn("cannot read the state from before the host program's rollback",
			"file", previousStateFile, "reason", err)
	}
	return nil
}

func (l *Log) writePreviousState(view *fsm.View) error {
	var content bytes.Buffer
	if _, err := view.Snapshot().WriteTo(&content); err != nil {
		return err
	}
	return l.config.Files.Write(previousStateFile, content.Bytes())
}

// Rollback returns the state that this node had before a rollback of the host, and the furthest position that it had
// reached then. If it knows of no rollback, it returns nil and the furthest position so far. It needs no leader.
func (l *Log) Rollback() (previous *fsm.View, reached replog.Position) {
	current, rolledBackFrom := l.config.Replica.positions()
	err := l.rollback.check(current, replog.Position{} /* the replica may be catching up */, rolledBackFrom)
	if rollback, ok := errors.AsType[*HostRestoredError](err); ok {
		return l.trackPreviousState(err), replog.Position{Incarnation: rollback.incarnation, Index: rollback.Had}
	}
	return nil, l.config.AppliedFile.Latest()
}

// IsRolledBack reports whether this node has detected a rollback. It first catches up with the leader, if it can.
func (l *Log) IsRolledBack(ctx context.Context) bool {
	_, _ = l.ReadBarrier(ctx) // records a rollback that it finds
	previous, _ := l.Rollback()
	return previous != nil
}
