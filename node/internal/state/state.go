// Package state holds this node's copy of the replicated state, applies log entries to it, and notifies other parts
// of the node when its tables change. Start with [State.State] and [State.Watch].
//
// A view is the state at one position in the log. An embedded node's state machine can be behind a view that the node
// had earlier: while it replays its host program's log after a start, or after that program was restored from a
// backup. So that the keys remain usable, the earlier view can be set as a stand-in, which readers see until the state
// machine has caught up.
package state

import (
	"bufio"
	"bytes"
	"encoding/hex"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// State wraps the state machine. It applies log entries and wakes the watchers of the tables that changed. Acting on
// the changes is left to the watchers.
type State struct {
	*fsm.Machine

	// Cluster is the cluster to which snapshots must belong. It is zero if a host program owns the log, in which case
	// that program is responsible for supplying the right cluster's state.
	Cluster dkek.ClusterID

	// Countdowns measures the waiting periods of the pending deletions.
	Countdowns Countdowns

	standIn         atomic.Pointer[fsm.View]        // the stand-in view, or nil
	standInEverSet  atomic.Bool                     // whether SetStandInView has ever been called
	protectiveIndex atomic.Uint64                   // see ProtectiveIndex
	restoredCounts  atomic.Pointer[fsm.RekeyCounts] // see RestoredRekeyCounts

	mu                 sync.Mutex // guards the following fields
	watchers           []watcher
	changedVersions    map[fsm.VersionRef]bool // see DrainChangedVersions
	allVersionsChanged bool                    // any version may have changed; changedVersions is then nil
}

// maxChangedVersions limits how many changed key versions are recorded between calls to DrainChangedVersions.
const maxChangedVersions = 1 << 16

// New returns the state of a cluster before its first command. With a zero ID, the state belongs
// to the cluster that the first command names.
func New(cluster dkek.ClusterID) *State {
	machine := fsm.New()
	return &State{Machine: machine, Cluster: cluster,
		Countdowns: Countdowns{view: machine.State(), byDeadline: map[int64]countdown{}}}
}

// SetStandInView makes [State.State] return view until the state machine has reached the view's position. It wakes
// all watchers.
func (s *State) SetStandInView(view *fsm.View) {
	s.standIn.Store(view)
	s.standInEverSet.Store(true)
	s.markAllChanged()
}

// HasStandInView reports whether [State.SetStandInView] has ever been called, even if the state machine has since
// caught up. Without a stand-in, [State.State] may return a very old state while the log is being replayed.
func (s *State) HasStandInView() bool { return s.standInEverSet.Load() }

// allTables is the bit set that contains every table.
const allTables = ^uint64(0)

// A watcher is a subscription created by [State.Watch].
type watcher struct {
	tables uint64 // bit 1<<t is set for each watched table t
	wake   chan struct{}
}

// Watch returns a channel that is signalled once immediately, and then whenever a row in one of the tables may have
// changed. Signals are coalesced. To avoid missing a change, read the state after receiving a signal, not before.
//
// A command that creates a key version wakes the watchers of TableKeys, but not those of TableVersions or
// TableCoverage (the versions' copies in devices). Many versions can be created per second, and creating one does not
// change the existing versions.
func (s *State) Watch(tables ...fsm.Table) <-chan struct{} {
	w := watcher{wake: make(chan struct{}, 1)}
	for _, table := range tables {
		w.tables |= 1 << table
	}
	w.wake <- struct{}{}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers = append(s.watchers, w)
	return w.wake
}

// protectiveEvent stands for the application of a protective command in a bit set of tables.
const protectiveEvent fsm.Table = 63

// WatchProtective is like [State.Watch], and signals that [State.ProtectiveIndex] may have changed.
func (s *State) WatchProtective() <-chan struct{} { return s.Watch(protectiveEvent) }

// ProtectiveIndex returns the log index of the last command that [State.Apply] has accepted and for which
// [fsm.IsProtective] is true, or 0 if there is none.
func (s *State) ProtectiveIndex() uint64 { return s.protectiveIndex.Load() }

// isProtective reports whether an encoded command is protective in the state that precedes it.
func isProtective(before *fsm.View, command []byte) bool {
	decoded, err := fsm.Decode(command)
	return err == nil && fsm.IsProtective(before, decoded)
}

// wakeWatchers signals the watchers of the tables in the given bit set. It does not wait for them.
func (s *State) wakeWatchers(tables uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watchers {
		if w.tables&tables != 0 {
			select {
			case w.wake <- struct{}{}:
			default: // a signal is already pending
			}
		}
	}
}

// DrainChangedVersions returns the key versions whose rows or coverage (copies in devices) have changed since the
// previous call, so that the caller need not scan all versions. A version maps to true if it is new. To avoid missing
// a change, read the state after this call.
//
// If there were too many changes, or the state was replaced as a whole, complete is false and refs is nil. Any version
// may then have changed.
func (s *State) DrainChangedVersions() (refs map[fsm.VersionRef]bool, complete bool) {
	s.refreshView() // if this discards the stand-in, all versions count as changed
	s.mu.Lock()
	defer s.mu.Unlock()
	refs, complete = s.changedVersions, !s.allVersionsChanged
	s.changedVersions = nil
	s.allVersionsChanged = false
	return refs, complete
}

// recordChangedVersions records the key versions that a command changed, for DrainChangedVersions. created specifies
// whether the command increased the number of versions.
func (s *State) recordChangedVersions(changes []fsm.Change, created bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, change := range changes {
		ref, isKeyVersion := change.Version()
		if !isKeyVersion || s.allVersionsChanged {
			continue
		}
		switch {
		case len(s.changedVersions) >= maxChangedVersions:
			s.changedVersions = nil
			s.allVersionsChanged = true
		case s.changedVersions == nil:
			s.changedVersions = map[fsm.VersionRef]bool{ref: created}
		default:
			s.changedVersions[ref] = created || s.changedVersions[ref]
		}
	}
}

// markAllChanged marks every key version as changed and wakes all watchers. It is called when the state that readers
// see has been replaced as a whole.
func (s *State) markAllChanged() {
	s.mu.Lock()
	s.changedVersions = nil
	s.allVersionsChanged = true
	s.mu.Unlock()
	s.wakeWatchers(allTables)
}

// Apply implements [replog.Machine]. It applies a command and wakes the watchers of the tables that changed.
func (s *State) Apply(index uint64, command []byte) (any, error) {
	before := s.Machine.State()
	result := s.Machine.Apply(index, command)
	if result.Fatal != nil {
		return nil, result.Fatal
	}
	var tables uint64
	for _, change := range result.Changes {
		tables |= 1 << change.Table
	}
	created := s.Machine.State().Count(fsm.TableVersions) > before.Count(fsm.TableVersions)
	s.Countdowns.observe(s.Machine.State(), result.Changes)
	s.recordChangedVersions(result.Changes, created)
	if created {
		tables &^= 1<<fsm.TableVersions | 1<<fsm.TableCoverage // Watch explains this exception
	} else if tables != 0 && isProtective(before, command) {
		s.protectiveIndex.Store(index)
		tables |= 1 << protectiveEvent
	}
	if tables != 0 {
		s.wakeWatchers(tables)
	}
	return result, nil
}

// Snapshot implements [replog.Machine].
func (s *State) Snapshot() (io.WriterTo, error) { return s.Machine.Snapshot(), nil }

// KnowsNode reports whether the node with the given hexadecimal ID is or was a member. Before the cluster's first
// command, any node may be.
func (s *State) KnowsNode(hexID string) bool {
	var id dkek.NodeID
	decoded, _ := hex.DecodeString(hexID) // an invalid ID fails the comparison below
	copy(id[:], decoded)
	view := s.Machine.State()
	_, isMember := view.Member(id)
	_, wasMember := view.Removed(id)
	_, hasCluster := view.Cluster()
	return !hasCluster || ((isMember || wasMember) && id.String() == hexID)
}

// maxSnapshotHeaderSize is enough bytes for a snapshot's magic number, header length and header.
const maxSnapshotHeaderSize = 8 << 10

// CheckSnapshotCluster implements [replog.Machine]. It returns a [*replog.ForeignLogError] if the snapshot belongs to
// another cluster. Other problems, including an unreadable header, are left for [State.Restore] to report.
func (s *State) CheckSnapshotCluster(r io.Reader) error {
	h, err := fsm.ReadSnapshotHeader(r)
	if err != nil {
		return nil
	}
	bothKnown := s.Cluster != (dkek.ClusterID{}) && h.Cluster != (dkek.ClusterID{})
	if !bothKnown || h.Cluster == s.Cluster {
		return nil
	}
	return &replog.ForeignLogError{
		Path: "a snapshot", Owner: "cluster " + h.Cluster.String(), Self: "a node of cluster " + s.Cluster.String(),
	}
}

// Restore implements [replog.Machine]. It replaces the state with a snapshot and wakes all watchers. It checks the
// cluster ID first, because a snapshot of another cluster would pass the integrity checks.
func (s *State) Restore(content io.Reader) error {
	r := bufio.NewReaderSize(content, maxSnapshotHeaderSize)
	head, _ := r.Peek(maxSnapshotHeaderSize) // if the snapshot is shorter, Peek returns all of it
	if err := s.CheckSnapshotCluster(bytes.NewReader(head)); err != nil {
		return err
	}
	if err := s.Machine.Restore(r); err != nil {
		return fmt.Errorf("node: snapshot: %w", err)
	}
	s.restoredCounts.Store(new(s.Machine.State().RekeyCounts()))
	s.Countdowns.observeSnapshot(s.Machine.State())
	s.markAllChanged()
	return nil
}

// RestoredRekeyCounts returns the counts of the last snapshot that was restored, or nil if there was none.
func (s *State) RestoredRekeyCounts() *fsm.RekeyCounts { return s.restoredCounts.Load() }

// Incarnation implements [replog.Machine]. The incarnation increases with each recovery or restore of the cluster.
func (s *State) Incarnation() uint64 {
	return s.Position().Incarnation
}

// State returns the state machine's current view, or the stand-in view if that is newer. The first call after the
// state machine has caught up discards the stand-in and wakes all watchers. This method shadows [fsm.Machine.State].
func (s *State) State() *fsm.View { return s.refreshView() }

// refreshView discards the stand-in if the state machine has caught up, and returns the view that readers see.
func (s *State) refreshView() *fsm.View {
	applied := s.Machine.State()
	standIn := s.standIn.Load()
	if standIn == nil {
		return applied
	}
	if ViewPosition(applied).Before(ViewPosition(standIn)) {
		return standIn
	}
	discarded := s.standIn.CompareAndSwap(standIn, nil) // false if a concurrent call discarded or replaced it
	if discarded {
		s.markAllChanged()
	}
	return applied
}

// LagsBehind reports whether the state machine is behind view, as it can be if view is a stand-in.
func (s *State) LagsBehind(view *fsm.View) bool { return s.Position().Before(ViewPosition(view)) }

// Position returns the state machine's position in the cluster's history. It ignores any stand-in view.
func (s *State) Position() replog.Position { return ViewPosition(s.Machine.State()) }

// ViewPosition returns the incarnation and log index of view, or the zero position if view has no cluster yet.
func ViewPosition(view *fsm.View) replog.Position {
	if cluster, ok := view.Cluster(); ok {
		return replog.Position{Incarnation: cluster.Incarnation, Index: view.Index()}
	}
	return replog.Position{}
}
