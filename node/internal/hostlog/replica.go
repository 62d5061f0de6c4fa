package hostlog

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Replica is the custodians' part of a host's own state machine. The Replica of package node has the
// same methods, and describes what a host has to do.
type Replica struct {
	state *state.State

	applied  atomic.Uint64 // index of the last entry, applied or missed
	restores atomic.Uint64
	changed  wait.Signal // applied grew, or the replica stopped

	mu             sync.Mutex
	log            HostLog
	logAttached    chan struct{}   // closed when log is set
	indexAtAttach  uint64          // the last index of log when it was attached
	unusableState  []byte          // the state before missed, if it is unreadable or another cluster's
	missed         []missedEntry   // committed, and not applied, in order
	missedBytes    int             // bytes in missed
	applyErr       error           // why nothing more is applied, or nil
	rolledBackFrom replog.Position // where the state was before a Restore took it back; zero: none did
	watcher        *Log            // the log of the open node
}

// missedEntry is an entry that this build cannot apply, or a later one. It is kept for a build
// that can apply it.
type missedEntry struct {
	index uint64
	entry []byte
}

// maxMissedBytes bounds the bytes of the entries that a replica keeps for another build.
const maxMissedBytes = 64 << 20

// errEntriesDropped: too many entries were missed, and they were dropped.
var errEntriesDropped = fmt.Errorf("this build cannot apply the entries of the host's log, and more than %d MiB of them came: "+
	"remove this member from the host's log and add it again, so that its custodian gets its state from another member", maxMissedBytes>>20)

// NewReplica returns a replica with an empty state, as at the beginning of a log.
func NewReplica() *Replica {
	return &Replica{state: state.New(dkek.ClusterID{}), logAttached: make(chan struct{})}
}

// Attach sets the log from which the replica gets its entries. It panics if it is called twice.
func (r *Replica) Attach(log HostLog) {
	last := log.LastIndex() // before the lock: the host may wait for Apply, which takes it too
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.log != nil {
		panic("node: Replica.Attach was called twice: a replica has only one log")
	}
	r.log, r.indexAtAttach = log, last
	close(r.logAttached)
}

// ReplicaState returns the state of a replica. It is not a method, because programs have no use for it.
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
	return r.log, r.indexAtAttach
}

// Apply applies a committed entry. An entry that this build cannot apply stops the node and not the
// host, and is kept for the next snapshots.
func (r *Replica) Apply(index uint64, entry []byte) any {
	r.mu.Lock()
	result, err := r.applyLocked(index, entry)
	watcher := r.watcher
	r.mu.Unlock()
	if err == nil {
		watcher.advanceAppliedFile()
		r.applied.Store(index)
	} else {
		watcher.fail(err)
		result = replog.NotAppliedResult{Cause: err}
	}
	r.changed.Broadcast()
	return result
}

func (r *Replica) applyLocked(index uint64, entry []byte) (any, error) {
	if r.applyErr == nil {
		result, fatal := r.state.Apply(index, entry)
		if fatal == nil {
			return explainNonCommand(result, entry), nil
		}
		r.applyErr = fmt.Errorf("node: apply entry %d of the host's log: %w", index, fatal)
	}
	if r.missedBytes += len(entry); r.missedBytes > maxMissedBytes {
		r.missed, r.applyErr = nil, errEntriesDropped
	}
	if !errors.Is(r.applyErr, errEntriesDropped) {
		r.missed = append(r.missed, missedEntry{index, append([]byte(nil), entry...)})
	}
	return nil, r.applyErr
}

// Snapshot returns the current state, as a section of the host's snapshot.
func (r *Replica) Snapshot() io.WriterTo {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := &section{state: encodedState(nil), missed: r.missed[:len(r.missed):len(r.missed)]}
	switch {
	case r.hasDroppedEntriesLocked():
	case r.unusableState != nil:
		s.state = encodedState(r.unusableState)
	default:
		s.state = r.state.Machine.Snapshot()
	}
	return s
}

// hasDroppedEntriesLocked reports whether the state lacks entries that this replica has dropped. The caller holds
// mu.
func (r *Replica) hasDroppedEntriesLocked() bool { return errors.Is(r.applyErr, errEntriesDropped) }

// Restore replaces the state by a section that Snapshot wrote. An empty reader stands for an empty
// state. If other data come instead of a section, it returns [ErrNoSection].
func (r *Replica) Restore(from io.Reader) error {
	content, missed, err := readSection(from)
	if errors.Is(err, errSectionAbsent) {
		content, err = emptyState()
	}
	if err != nil {
		return fmt.Errorf("node: restore a replica: %w", err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	before, visible := r.state.Machine.State(), r.state.State()
	if len(content) == 0 {
		r.applyErr, r.missed = errEntriesDropped, nil
		r.watcher.fail(errEntriesDropped)
		return nil
	}
	if err = r.checkClusterLocked(content); err == nil {
		err = r.state.Restore(bytes.NewReader(content))
	}
	// An unusable state stops the node but not the host, whose snapshots continue to contain that state.
	unusable := errors.Is(err, fsm.ErrUnknownKind) || errors.As(err, new(*replog.ForeignLogError))
	if err != nil && !unusable {
		return fmt.Errorf("node: restore a replica: %w", err)
	}
	r.applyErr, r.unusableState, r.missed, r.missedBytes = nil, nil, nil, 0
	if unusable {
		r.applyErr, r.unusableState = err, content
	}
	last := r.state.Machine.AppliedIndex()
	for _, m := range missed {
		_, err = r.applyLocked(m.index, m.entry)
		last = m.index
	}
	if previous := state.ViewPosition(before); r.state.Position().Before(previous) {
		r.state.SetStandInView(visible) // its keys can be used until a new incarnation begins
		if r.rolledBackFrom.Before(previous) {
			r.rolledBackFrom = previous
		}
	}
	if err != nil {
		r.watcher.fail(err)
	}
	r.watcher.advanceAppliedFile()
	r.applied.Store(last)
	r.restores.Add(1)
	r.changed.Broadcast()
	return nil
}

// checkClusterLocked returns an error if a node is open and content is the state of another cluster. The node must
// never see that state: it would save it as its own, and advise the operators to wipe its device if the other cluster
// has a different DKEK. The caller must hold r.mu.
func (r *Replica) checkClusterLocked(content []byte) error {
	header, err := fsm.ReadSnapshotHeader(bytes.NewReader(content))
	if err != nil || r.watcher == nil {
		return nil // restoring the state reports a damaged header
	}
	if own := r.watcher.config.Cluster; header.Cluster != own && header.Cluster != (dkek.ClusterID{}) {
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
	return fmt.Errorf("node: %s belongs to %s, and this is %s: keep all data folders, which hold the shares; "+
		"restore the host from a backup of this node's cluster, restart it, and run nodectl cluster resume "+
		"(docs/repair/repair-host.md)%.0w", e.Path, e.Owner, e.Self, e)
}

// emptyState returns the state before the first entry, as a section has it.
func emptyState() ([]byte, error) {
	var content bytes.Buffer
	_, err := fsm.New().Snapshot().WriteTo(&content)
	return content.Bytes(), err
}

// positions returns how far the state is, and how far it was before a Restore took it back in this
// incarnation.
func (r *Replica) positions() (current, rolledBackFrom replog.Position) {
	r.mu.Lock() // not during a Restore, which begins with an older state
	defer r.mu.Unlock()
	current = r.state.Position()
	if current.Incarnation > r.rolledBackFrom.Incarnation {
		r.rolledBackFrom = replog.Position{}
	}
	return current, r.rolledBackFrom
}

// setWatcher connects the replica to an open node. Only one node can be connected at a time.
func (r *Replica) setWatcher(l *Log) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.watcher != nil:
		return errors.New("node: a replica belongs to one open node: close the other one")
	case r.applyErr != nil:
		return r.applyErr
	}
	r.watcher = l
	l.advanceAppliedFile()
	return nil
}

func (r *Replica) clearWatcher(l *Log) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.watcher == l {
		r.watcher = nil
	}
}
