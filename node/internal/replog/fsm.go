package replog

import (
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// fsmAdapter stands between Raft and the machine. It knows which entries the
// state contains; Raft only knows which it has handed out.
type fsmAdapter struct {
	selfID      raft.ServerID
	machine     Machine
	appliedFile *AppliedIndexFile
	alignLog    func(index, term uint64) error // makes the log continue from a snapshot
	fail        func(error)

	appliedIndex   atomic.Uint64 // last command or configuration that the state contains
	configIndex    atomic.Uint64 // index of the last committed configuration
	appliedBytes   atomic.Int64  // of the commands that were applied so far
	restoreCount   atomic.Uint64 // snapshots restored so far
	wasMember      atomic.Bool   // a committed configuration has named this node
	appliedChanged wait.Signal   // applied grew
	// abortSnapshots ends the writing or restoring of a snapshot, which can take longer than Close may.
	abortSnapshots atomic.Bool

	// Used only by Raft's state goroutine, and before it starts.
	stopErr    error // why nothing more is applied
	restoreErr error // of the last Restore, which Raft only logs
}

// ApplyBatch implements raft.BatchingFSM. Raft gives it commands and
// configurations, in order, and no other kind of entry.
func (m *fsmAdapter) ApplyBatch(entries []*raft.Log) []any {
	results := make([]any, len(entries))
	for i, entry := range entries {
		if m.stopErr != nil {
			results[i] = NotAppliedResult{m.stopErr}
			continue
		}
		results[i] = m.applyEntry(entry)
	}
	m.appliedChanged.Fire()
	return results
}

// NotAppliedResult is the answer for an entry that is committed but that this node
// did not apply.
type NotAppliedResult struct{ Cause error }

func (m *fsmAdapter) applyEntry(entry *raft.Log) any {
	var result any
	switch entry.Type {
	case raft.LogCommand:
		m.appliedBytes.Add(int64(len(entry.Data)))
		var fatal error
		if result, fatal = m.machine.Apply(entry.Index, entry.Data); fatal != nil {
			m.stopApplying(fmt.Errorf("node: apply entry %d: %w", entry.Index, fatal))
			return NotAppliedResult{m.stopErr}
		}
	case raft.LogConfiguration:
		m.configIndex.Store(entry.Index)
		m.failIfRemoved(raft.DecodeConfiguration(entry.Data))
	}
	// Noted before applied shows the entry: SyncAppliedIndex of an entry that a caller has seen must
	// include it.
	m.appliedFile.Advance(Position{m.machine.Incarnation(), entry.Index})
	m.appliedIndex.Store(entry.Index)
	return result
}

// failIfRemoved notices when this node is removed. A joining node is also sent configurations from before
// it was a member, which do not count.
func (m *fsmAdapter) failIfRemoved(configuration raft.Configuration) {
	for _, server := range configuration.Servers {
		if server.ID == m.selfID {
			m.wasMember.Store(true)
			return
		}
	}
	if m.wasMember.Load() {
		m.fail(fmt.Errorf("node: %w", ErrRemoved))
	}
}

func (m *fsmAdapter) stopApplying(cause error) {
	m.stopErr = cause
	m.fail(cause)
}

// Apply implements raft.FSM; Raft calls ApplyBatch instead.
func (m *fsmAdapter) Apply(entry *raft.Log) any { return m.ApplyBatch([]*raft.Log{entry})[0] }

// Snapshot implements raft.FSM. A stopped state is behind Raft's applied index: its snapshot would
// lack entries that Raft believes to be in it.
func (m *fsmAdapter) Snapshot() (raft.FSMSnapshot, error) {
	if m.stopErr != nil {
		return nil, m.stopErr
	}
	snapshot, err := m.machine.Snapshot()
	if err != nil {
		return nil, err
	}
	if snapshot == nil {
		return nil, errors.New("node: snapshot: none given") // Raft would panic
	}
	return fsmSnapshot{abortableSnapshot{snapshot, &m.abortSnapshots}}, nil
}

// Restore implements raft.FSM.
func (m *fsmAdapter) Restore(content io.ReadCloser) error {
	meta, err := snapshotMetaFromReader(content)
	if err == nil {
		err = m.stopErr
	}
	if err == nil {
		err = m.machine.Restore(readerFunc(func(into []byte) (int, error) {
			if m.abortSnapshots.Load() {
				return 0, ErrClosed
			}
			return content.Read(into)
		}))
	}
	if err == nil { // last: a snapshot that does not verify must not cost the log
		err = m.alignLog(meta.Index, meta.Term)
	}
	m.restoreErr = err
	if err != nil {
		return err
	}
	m.restoreCount.Add(1)
	m.configIndex.Store(meta.ConfigurationIndex)
	m.appliedFile.Advance(Position{m.machine.Incarnation(), meta.Index})
	// Not meta.Index: that may be an entry of Raft's own, which never reaches a state. A follower
	// that is asked for this index would wait until something else is written.
	m.appliedIndex.Store(max(m.machine.AppliedIndex(), meta.ConfigurationIndex))
	m.failIfRemoved(meta.Configuration)
	m.appliedChanged.Fire()
	return nil
}

// fsmSnapshot writes a snapshot while later entries are applied. Raft
// cancels the sink where Persist fails, and closes it where it does not.
type fsmSnapshot struct{ content io.WriterTo }

func (p fsmSnapshot) Persist(sink raft.SnapshotSink) error {
	if spaceChecked, ok := sink.(*spaceCheckedSink); ok {
		if err := spaceChecked.checkSpaceFor(p.content); err != nil {
			return err
		}
	}
	_, err := p.content.WriteTo(sink)
	return err
}

func (fsmSnapshot) Release() {}

// abortableSnapshot is a snapshot whose writing fails once aborted is set.
type abortableSnapshot struct {
	content io.WriterTo
	aborted *atomic.Bool
}

func (s abortableSnapshot) WriteTo(w io.Writer) (int64, error) {
	return s.content.WriteTo(writerFunc(func(piece []byte) (int, error) {
		if s.aborted.Load() {
			return 0, ErrClosed
		}
		return w.Write(piece)
	}))
}

// writerFunc is a function as an io.Writer.
type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(piece []byte) (int, error) { return f(piece) }
