package hostlog

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Replica holds the cluster's state inside the state machine of a host, a program that shares its
// replicated log with embedded nodes (its custodians). The replica's part of a host's snapshot is called
// a section. The public node.Replica has the same methods, and documents how a host must call them.
//
// A replica applies entries whether or not a node is open. If it cannot apply an entry or use a restored
// state, typically because a newer build wrote it, the node stops but the host continues. The replica then
// copies that data into its sections unchanged, so that a newer build can resume from them.
type Replica struct {
	state *state.State

	applied  atomic.Uint64 // the index of the last entry that was applied or restored from a section
	restores atomic.Uint64 // the number of snapshots restored
	changed  wait.Signal   // signalled when an entry is processed or a snapshot is restored

	viewBeforeRollback atomic.Pointer[fsm.View] // what readers saw at rolledBackFrom, or nil if that is zero

	mu             sync.Mutex
	hostLog        HostLog         // nil until Attach is called
	logAttached    chan struct{}   // closed when hostLog is set
	indexAtAttach  uint64          // the last index of hostLog when it was attached
	unusableState  []byte          // the restored state, if it is unreadable or belongs to another cluster
	staged         []missedEntry   // the entries of an unfinished restore, in order
	missed         []missedEntry   // the committed entries that were not applied, in order
	missedBytes    int             // the total size of the missed entries
	applyErr       error           // the reason why entries are no longer applied, or nil
	rolledBackFrom replog.Position // the position before Restore rolled the state back, or zero
	nodeLog        *Log            // the open node's Log, or nil; its fail and advanceAppliedFile methods accept nil
}

// A missedEntry is an entry that this build cannot apply, or any entry after it. It is included in
// snapshots, so that a newer build can apply it.
type missedEntry struct {
	index uint64
	entry []byte
}

// maxMissedBytes limits the total size of the missed entries that a replica retains.
const maxMissedBytes = 64 << 20

// errEntriesDropped indicates that the missed entries exceeded maxMissedBytes and were discarded.
var errEntriesDropped = fmt.Errorf(
	"this build cannot apply the entries of the host's log, and discarded a backlog of more than %d MiB: "+
		"remove this member from the host's Raft cluster and add it again, "+
		"so that it receives the state from another member", maxMissedBytes>>20)

// NewReplica returns a replica with an empty state, as at the beginning of a log.
func NewReplica() *Replica {
	return &Replica{state: state.New(dkek.ClusterID{}), logAttached: make(chan struct{})}
}

// Attach sets the log from which the replica gets its entries. It panics if it is called twice.
func (r *Replica) Attach(log HostLog) {
	last := log.LastIndex() // called without r.mu, because the host may wait for Apply, which acquires it
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.hostLog != nil {
		panic("node: Replica.Attach was called twice: a replica has only one log")
	}
	if dataKeys, ok := DataKeysOf(log); ok {
		dataKeys.SetState(r.state)
	}
	r.hostLog, r.indexAtAttach = log, last
	close(r.logAttached)
}

// ReplicaState returns the state of a replica. It is not a method, because host programs do not need it.
func ReplicaState(r *Replica) *state.State { return r.state }

// AttachedLog returns the host's log, or nil until it is attached.
func AttachedLog(r *Replica) HostLog {
	log, _ := r.attached()
	return log
}

// attached returns the host's log, or nil, and the index at which that log ended when it was
// attached.
func (r *Replica) attached() (HostLog, uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.hostLog, r.indexAtAttach
}

// Apply applies a committed entry. An entry that this build cannot apply stops the node but not the
// host. That entry and its successors are retained for snapshots, up to maxMissedBytes.
func (r *Replica) Apply(index uint64, entry []byte) any {
	r.mu.Lock()
	result, err := r.applyLocked(index, entry)
	nodeLog, applied := r.nodeLog, r.state.Machine.AppliedIndex()
	r.mu.Unlock()
	if err == nil {
		nodeLog.advanceAppliedFile() // passes the new position to the node's applied index file, if a node is open
		r.applied.Store(applied)
	} else {
		nodeLog.fail(err)
		result = replog.NotAppliedResult{Cause: err}
	}
	r.changed.Broadcast()
	return result
}

// applyLocked applies an entry or, once an entry has failed, records it as missed and returns
// r.applyErr. The caller must hold r.mu.
func (r *Replica) applyLocked(index uint64, entry []byte) (any, error) {
	if r.applyErr == nil {
		result, fatal := r.applyEntryLocked(index, entry)
		if fatal == nil {
			return result, nil
		}
		r.applyErr = fmt.Errorf("node: cannot apply entry %d of the host's log: %w", index, fatal)
	}
	r.missedBytes += len(entry)
	if r.missedBytes > maxMissedBytes {
		r.missed, r.applyErr = nil, errEntriesDropped
	}
	if !r.hasDroppedEntriesLocked() {
		r.missed = append(r.missed, missedEntry{index, append([]byte(nil), entry...)})
	}
	return nil, r.applyErr
}

// Snapshot returns the current state, as a section of the host's snapshot.
func (r *Replica) Snapshot() io.WriterTo {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := &section{missed: slices.Concat(r.staged, r.missed)}
	switch {
	case r.hasDroppedEntriesLocked():
		s.state = encodedState(nil) // Restore recognises dropped entries by a state of zero bytes
	case r.unusableState != nil:
		s.state = encodedState(r.unusableState)
	default:
		s.state = r.state.Machine.Snapshot()
	}
	return s
}

// hasDroppedEntriesLocked reports whether missed entries were discarded. The caller must hold r.mu.
func (r *Replica) hasDroppedEntriesLocked() bool { return errors.Is(r.applyErr, errEntriesDropped) }

// Restore replaces the state with a section that Snapshot wrote. An empty reader represents an empty
// state. If the reader contains something other than a section, the error wraps [ErrNoSection].
func (r *Replica) Restore(from io.Reader) error {
	content, missed, err := readSection(from)
	if errors.Is(err, errSectionAbsent) {
		content, err = emptyState()
	}
	if err != nil {
		return fmt.Errorf("node: cannot restore the replica: %w", err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	// appliedView is the state machine's own state, and servedView is the state that readers see. They differ
	// after a rollback, when readers continue to see the state from before it; see detectRollbackLocked.
	appliedView, servedView := r.state.Machine.State(), r.state.State()
	if len(content) == 0 { // the replica that wrote the section had dropped entries
		r.applyErr, r.missed = errEntriesDropped, nil
		r.nodeLog.fail(errEntriesDropped)
		return nil
	}
	err = r.restoreStateLocked(content)
	switch {
	case err == nil:
		r.applyErr, r.unusableState = nil, nil
	case errors.Is(err, fsm.ErrUnknownKind), errors.As(err, new(*replog.ForeignLogError)):
		// The state is from a newer build or from another cluster. That stops the node, but not the host.
		r.applyErr, r.unusableState = err, content
	default:
		return fmt.Errorf("node: cannot restore the replica: %w", err)
	}

	// This build may be able to apply the entries that the section's writer could not.
	r.staged, r.missed, r.missedBytes = nil, nil, 0
	for _, m := range missed {
		_, _ = r.applyLocked(m.index, m.entry) // a failure is recorded in r.applyErr
	}

	r.detectRollbackLocked(state.ViewPosition(appliedView), servedView)
	if r.applyErr != nil {
		r.nodeLog.fail(r.applyErr)
	}
	r.nodeLog.advanceAppliedFile()
	r.applied.Store(r.state.Machine.AppliedIndex())
	r.restores.Add(1)
	r.changed.Broadcast()
	return nil
}

// restoreStateLocked replaces the state with the encoded state in content. The caller must hold r.mu.
func (r *Replica) restoreStateLocked(content []byte) error {
	if err := r.checkClusterLocked(content); err != nil {
		return err
	}
	return r.state.Restore(bytes.NewReader(content))
}

// detectRollbackLocked records a rollback if the restored state is older than previous, the position
// (incarnation and log index) before the restore. That happens when the host is restored from a backup.
//
// Readers then continue to see servedView, as a stand-in for the older state, so that keys which are missing
// from the backup remain usable until a new incarnation starts. The caller must hold r.mu.
func (r *Replica) detectRollbackLocked(previous replog.Position, servedView *fsm.View) {
	if r.state.Position().Before(previous) {
		r.state.SetStandInView(servedView)
		if r.rolledBackFrom.Before(previous) {
			r.rolledBackFrom = previous
			r.viewBeforeRollback.Store(servedView)
		}
	}
}

// checkClusterLocked returns an error if a node is open and content is the state of another cluster. The node must
// never see that state: it would save it as its own, and advise the operators to wipe its device if the other cluster
// has a different DKEK. The caller must hold r.mu.
func (r *Replica) checkClusterLocked(content []byte) error {
	header, err := fsm.ReadSnapshotHeader(bytes.NewReader(content))
	if err != nil || r.nodeLog == nil {
		return nil // restoring the state reports a damaged header
	}
	if own := r.nodeLog.config.Cluster; header.Cluster != own && header.Cluster != (dkek.ClusterID{}) {
		return ForeignStateError(header.Cluster, own)
	}
	return nil
}

// ForeignStateError returns the error for a node of cluster own whose host has the state of cluster found. It wraps a
// [replog.ForeignLogError], but replaces its advice to rejoin, because a host's restore affects all nodes at once.
func ForeignStateError(found, own dkek.ClusterID) error {
	e := &replog.ForeignLogError{
		Path: "the host's state", Owner: "cluster " + found.String(), Self: "a node of cluster " + own.String(),
	}
	// The verb %.0w wraps e without printing its message.
	return fmt.Errorf("node: %s belongs to %s, but this is %s: %s%.0w",
		e.Path, e.Owner, e.Self, hints.For(cause.HostStateForeign), e)
}

// emptyState returns the encoding of a state to which no entry has been applied.
func emptyState() ([]byte, error) {
	var content bytes.Buffer
	_, err := fsm.New().Snapshot().WriteTo(&content)
	return content.Bytes(), err
}

// positions returns the state's current position, and the position from which Restore rolled it back,
// if any. It clears the latter once a later incarnation has started.
func (r *Replica) positions() (current, rolledBackFrom replog.Position) {
	r.mu.Lock() // excludes Restore, during which the state is temporarily older
	defer r.mu.Unlock()
	current = r.state.Position()
	if current.Incarnation > r.rolledBackFrom.Incarnation {
		r.rolledBackFrom = replog.Position{}
		r.viewBeforeRollback.Store(nil)
	}
	return current, r.rolledBackFrom
}

// connectNode connects the replica to an open node. Only one node can be connected at a time.
func (r *Replica) connectNode(l *Log) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.nodeLog != nil:
		return errors.New("node: the replica is already in use by another open node: close that node first")
	case r.applyErr != nil:
		return r.applyErr
	}
	r.nodeLog = l
	l.advanceAppliedFile()
	return nil
}

func (r *Replica) disconnectNode(l *Log) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.nodeLog == l {
		r.nodeLog = nil
	}
}
