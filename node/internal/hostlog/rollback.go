package hostlog

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"sync"

	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// An embedded node that shares the log of its host program is called a custodian. The custodians' state is
// stored as a section of the host's snapshots, so restoring the host from a backup also rolls back that
// state. This file detects such a rollback, which error messages describe as the host being "put back".
// The node then refuses changes until the operators approve a new incarnation.
//
// The replica ([Replica]) is this node's copy of that state, and the incarnation is a number in the state that
// grows with each recovery or restore. Detection compares positions. A position is an incarnation and a log
// index, compared in that order.

// rollbackFile stores the position that this node had reached before a rollback. It is retained until a new
// incarnation starts, because new entries would soon raise the index and make the state look complete again.
const rollbackFile = "put-back"

// HostRestoredError indicates that the host's log was rolled back, for example to a backup. The node
// refuses changes, because they could undo part of what the custodians have committed since the
// backup. Keys remain usable as they would without a quorum, except that encryption under a key
// version that is missing from the backup also fails with this error. The operators continue
// with nodectl cluster restore.
//
// The same error occurs if the host omits the custodians' section when it writes or restores a
// snapshot. Correct that first. If other members still have the state, there was no rollback, and
// this member must obtain their state through a snapshot.
type HostRestoredError struct {
	Had uint64 // the index of the last entry that this node had applied
	// incarnation is the incarnation in which the node applied that entry.
	incarnation uint64
}

func newHostRestoredError(from replog.Position) error {
	return &HostRestoredError{Had: from.Index, incarnation: from.Incarnation}
}

func (e *HostRestoredError) Error() string {
	return fmt.Sprintf("the host program's log was rolled back to before entry %d, which this node had applied: "+
		"the operators must restore the cluster "+
		"(if the program omitted the keycustodian section from a snapshot, fix that first)", e.Had)
}

func (e *HostRestoredError) Unwrap() error { return replog.ErrHostRestored }

// olderLeaderError indicates that the leader's confirmed state is older than this member's. The host
// must have been rolled back, and this member has not received the restored state yet.
type olderLeaderError struct{ leaderIndex, ownIndex uint64 }

func (e *olderLeaderError) Error() string {
	return fmt.Sprintf("the leader's state ends at entry %d, but this node has applied entry %d: "+
		"the host program was rolled back, and has not restored this member yet; use another node until it has",
		e.leaderIndex, e.ownIndex)
}

// Is reports whether target is ErrNoLeader. As without a leader, the current state is unavailable.
func (e *olderLeaderError) Is(target error) bool { return target == replog.ErrNoLeader }

// awaitRestore waits until the replica's count of restored snapshots differs from restores. It
// returns timeoutErr if barrierTimeout elapses or ctx is done first.
func (l *Log) awaitRestore(ctx context.Context, restores uint64, timeoutErr error) error {
	ctx, cancel := context.WithTimeout(ctx, barrierTimeout)
	defer cancel()
	for {
		changed := l.AppliedChanged()
		if l.config.Replica.restores.Load() != restores {
			return l.Err()
		}
		select {
		case <-changed:
		case <-l.failed:
			return l.Err()
		case <-ctx.Done():
			return timeoutErr
		}
	}
}

// A rollbackDetector detects a rollback of the state and persists it in rollbackFile.
type rollbackDetector struct {
	files datadir.Files

	mu        sync.Mutex
	recorded  replog.Position // the position before the rollback, or zero if there was none
	confirmed bool            // the last check of a caught-up state found a rollback; not persisted
}

func openRollbackDetector(files datadir.Files) (*rollbackDetector, error) {
	d := &rollbackDetector{files: files}
	content, err := files.Read(rollbackFile)
	if errors.Is(err, fs.ErrNotExist) {
		return d, nil
	}
	if err != nil {
		return nil, fmt.Errorf("node: %s: %w", rollbackFile, err)
	}
	d.recorded, err = replog.ParsePosition(content)
	if err != nil {
		return nil, fmt.Errorf("node: %s: %w", rollbackFile, err)
	}
	return d, nil
}

// check returns a [HostRestoredError] if the state was rolled back and no new incarnation has started.
// It writes or removes rollbackFile accordingly.
//
// current is the replica's position. The other arguments are two kinds of evidence for a rollback:
//
//   - highest is the furthest position that this node has ever reached, even before a restart. It must be
//     zero unless the replica has caught up with the host's log, or lag would look like a rollback.
//   - rolledBackFrom is the position from which [Replica.Restore] rolled back the running replica, or
//     zero. It reveals the rollback even after new entries have advanced current beyond highest.
func (d *rollbackDetector) check(current, highest, rolledBackFrom replog.Position) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	var none replog.Position

	// A new incarnation resolves the recorded rollback.
	if d.recorded != none && current.Incarnation > d.recorded.Incarnation {
		if err := d.files.Remove(rollbackFile); err != nil {
			return operr.Wrap(err, "clear the record of the host program's rollback")
		}
		d.recorded = none
	}

	// The record is outdated if, since the last check, a new incarnation started and was rolled back too.
	recordOutdated := d.recorded.Incarnation < max(highest.Incarnation, rolledBackFrom.Incarnation)
	if d.recorded != none && !recordOutdated {
		return newHostRestoredError(d.recorded)
	}

	isRolledBack := rolledBackFrom != none || current.Before(highest)
	if !isRolledBack {
		return nil
	}
	// Record the later of highest and rolledBackFrom. rolledBackFrom can be the earlier one: after a restart,
	// the replica may be rolled back before it has replayed the log as far as highest.
	if highest.Before(rolledBackFrom) {
		highest = rolledBackFrom
	}
	if err := d.files.Write(rollbackFile, replog.EncodePosition(highest)); err != nil {
		return operr.Wrap(err, "record the host program's rollback")
	}
	d.recorded = highest
	return newHostRestoredError(d.recorded)
}

// recordResult records the result of check for a state that had caught up with the host's log.
func (d *rollbackDetector) recordResult(result error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.confirmed = errors.Is(result, replog.ErrHostRestored)
}

// knownErr returns a [HostRestoredError] if a check of a caught-up state found a rollback and no new
// incarnation has started, or if rolledBackFrom is set. Unlike check, it writes nothing.
func (d *rollbackDetector) knownErr(current, rolledBackFrom replog.Position) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.confirmed && current.Incarnation <= d.recorded.Incarnation:
		return newHostRestoredError(d.recorded)
	case rolledBackFrom != replog.Position{}:
		return newHostRestoredError(rolledBackFrom)
	}
	return nil
}

// checkNotRolledBack returns a [HostRestoredError] if the state has lost entries that this node once
// applied. The replica must have caught up with the host's log, or lag would look like a rollback.
func (l *Log) checkNotRolledBack() error {
	highest := l.config.AppliedFile.Latest() // read first, because both positions advance concurrently
	current, rolledBackFrom := l.config.Replica.positions()
	err := l.rollback.check(current, highest, rolledBackFrom)
	l.rollback.recordResult(err)
	l.trackPreviousState(err)
	return err
}

// HostRestoredErr returns a [HostRestoredError] if the host is known to have been rolled back and no
// new incarnation has started. It returns nil while the replica may merely be catching up.
func (l *Log) HostRestoredErr() error {
	current, rolledBackFrom := l.config.Replica.positions()
	return l.rollback.knownErr(current, rolledBackFrom)
}
