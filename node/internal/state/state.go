// Package state holds the replicated state as the log applies it on this node, and wakes the parts
// of the node that wait for changes of its tables.
package state

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// State applies the log to the machine, and wakes the watchers of the tables that changed. It
// takes no action itself.
type State struct {
	*fsm.Machine
	Cluster         dkek.ClusterID           // zero: a host's state, and the host has to know whose it is
	standIn         atomic.Pointer[fsm.View] // returned by State until the machine has come as far; nil: none
	standInSet      atomic.Bool              // Show was called
	mu              sync.Mutex
	watchers        []watcher
	changedVersions map[fsm.VersionRef]bool // see DrainChangedVersions
	incomplete      bool                    // some are not in changed
}

// maxChangedVersions bounds the changed versions that nobody has asked for.
const maxChangedVersions = 1 << 16

// New returns the state of a cluster before its first command. With a zero ID, the state belongs
// to the cluster that the first command names.
func New(cluster dkek.ClusterID) *State { return &State{Machine: fsm.New(), Cluster: cluster} }

// SetStandInView makes State return this view until the machine has come as far.
func (s *State) SetStandInView(view *fsm.View) {
	s.standIn.Store(view)
	s.standInSet.Store(true)
	s.markAllChanged()
}

// HasStandInView reports whether Show was called. If not, State may return the state after only the first
// entries of the log, which the cluster had long ago.
func (s *State) HasStandInView() bool { return s.standInSet.Load() }

// watcher waits for changes in some tables.
type watcher struct {
	tables uint64 // bit per table
	wake   chan struct{}
}

// Watch returns a channel that gets a value when a row of one of these tables may have changed
// since the last value was received, and once at the start. Read the state after receiving, not
// before.
//
// A new version of a key wakes the watchers of TableKeys, and not those of TableVersions and
// TableCoverage: many may be made each second, and no version that was there has changed.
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

func (s *State) wakeWatchers(tables uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.watchers {
		if w.tables&tables != 0 {
			select {
			case w.wake <- struct{}{}:
			default: // the last value has not been received yet
			}
		}
	}
}

// DrainChangedVersions returns the versions whose rows or coverage have changed since the last call, and for
// each whether it is new. all is false if any version may have changed. Read the state afterwards.
func (s *State) DrainChangedVersions() (refs map[fsm.VersionRef]bool, complete bool) {
	s.State() // which notices that a view from Show is past
	s.mu.Lock()
	defer s.mu.Unlock()
	refs, complete = s.changedVersions, !s.incomplete
	s.changedVersions, s.incomplete = nil, false
	return refs, complete
}

// recordChangedVersions adds the versions that a command has changed, or made.
func (s *State) recordChangedVersions(changes []fsm.Change, created bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, change := range changes {
		switch ref, ok := change.Version(); {
		case !ok || s.incomplete:
		case len(s.changedVersions) >= maxChangedVersions:
			s.changedVersions, s.incomplete = nil, true
		case s.changedVersions == nil:
			s.changedVersions = map[fsm.VersionRef]bool{ref: created}
		default:
			s.changedVersions[ref] = created || s.changedVersions[ref]
		}
	}
}

// markAllChanged tells everybody that the whole state is another one.
func (s *State) markAllChanged() {
	s.mu.Lock()
	s.changedVersions, s.incomplete = nil, true
	s.mu.Unlock()
	s.wakeWatchers(^uint64(0))
}

// Apply implements replog.Machine.
func (s *State) Apply(index uint64, command []byte) (any, error) {
	versionsBefore := s.Machine.State().Count(fsm.TableVersions)
	result := s.Machine.Apply(index, command)
	if result.Fatal != nil {
		return nil, result.Fatal
	}
	var tables uint64
	for _, change := range result.Changes {
		tables |= 1 << change.Table
	}
	created := s.Machine.State().Count(fsm.TableVersions) > versionsBefore
	if s.recordChangedVersions(result.Changes, created); created {
		tables &^= 1<<fsm.TableVersions | 1<<fsm.TableCoverage
	}
	if tables != 0 {
		s.wakeWatchers(tables)
	}
	return result, nil
}

// Snapshot implements replog.Machine.
func (s *State) Snapshot() (io.WriterTo, error) { return s.Machine.Snapshot(), nil }

// maxSnapshotHeaderSize is enough for magic, length and header of a snapshot.
const maxSnapshotHeaderSize = 8 << 10

// CheckSnapshotCluster implements replog.Machine. It checks only the cluster; Restore reports anything else that
// is wrong.
func (s *State) CheckSnapshotCluster(r io.Reader) error {
	h, err := fsm.ReadSnapshotHeader(r)
	if err != nil || s.Cluster == (dkek.ClusterID{}) || h.Cluster == s.Cluster || h.Cluster == (dkek.ClusterID{}) {
		return nil
	}
	return &replog.ForeignLogError{Path: "a snapshot", Owner: "cluster " + h.Cluster.String(), Self: "a node of cluster " + s.Cluster.String()}
}

// Restore implements replog.Machine. A snapshot of another cluster is complete and verifies, so
// its cluster is checked as well.
func (s *State) Restore(content io.Reader) error {
	r := bufio.NewReaderSize(content, maxSnapshotHeaderSize)
	head, _ := r.Peek(maxSnapshotHeaderSize) // a shorter snapshot is read to its end
	if err := s.CheckSnapshotCluster(bytes.NewReader(head)); err != nil {
		return err
	}
	if err := s.Machine.Restore(r); err != nil {
		return fmt.Errorf("node: snapshot: %w", err)
	}
	s.markAllChanged()
	return nil
}

// Incarnation implements replog.Machine.
func (s *State) Incarnation() uint64 {
	return s.Position().Incarnation
}

// State returns the current state, or the view that Show was given. It hides the machine's own
// method.
func (s *State) State() *fsm.View {
	applied := s.Machine.State()
	standIn := s.standIn.Load()
	if standIn == nil {
		return applied
	}
	if ViewPosition(applied).Before(ViewPosition(standIn)) {
		return standIn
	}
	if s.standIn.CompareAndSwap(standIn, nil) {
		s.markAllChanged()
	}
	return applied
}

// LagsBehind reports whether the log has not brought the state as far as a view that State returned.
func (s *State) LagsBehind(view *fsm.View) bool { return s.Position().Before(ViewPosition(view)) }

// Position returns how far the log has brought the state in the history of its cluster.
func (s *State) Position() replog.Position { return ViewPosition(s.Machine.State()) }

// ViewPosition returns the incarnation and index of a state, or the zero position if it has no cluster.
func ViewPosition(view *fsm.View) replog.Position {
	if cluster, ok := view.Cluster(); ok {
		return replog.Position{Incarnation: cluster.Incarnation, Index: view.Index()}
	}
	return replog.Position{}
}
