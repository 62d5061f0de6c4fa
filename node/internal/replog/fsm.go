package replog

import (
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// appliedMachine stands between Raft and the machine. It knows which entries the
// state contains; Raft only knows which it has handed out.
type appliedMachine struct {
	id          raft.ServerID
	machine     Machine
	appliedFile *AppliedIndex
	joins       func(index, term uint64) error // makes the log continue from a snapshot
	fail        func(error)

	applied  atomic.Uint64 // last command or configuration that the state contains
	config   atomic.Uint64 // index of the last committed configuration
	bytes    atomic.Int64  // of the commands that were applied so far
	restores atomic.Uint64 // snapshots restored so far
	member   atomic.Bool   // a committed configuration has named this node
	changed  wait.Signal   // applied grew
	// aborted ends the writing or restoring of a snapshot, which can take longer than Close may.
	aborted atomic.Bool

	// Used only by Raft's state goroutine, and before it starts.
	stopped  error // why nothing more is applied
	lastFail error // of the last Restore, which Raft only logs
}

// ApplyBatch implements raft.BatchingFSM. Raft gives it commands and
// configurations, in order, and no other kind of entry.
func (m *appliedMachine) ApplyBatch(entries []*raft.Log) []any {
	results := make([]any, len(entries))
	for i, entry := range entries {
		if m.stopped != nil {
			results[i] = StoppedResult{m.stopped}
			continue
		}
		results[i] = m.apply(entry)
	}
	m.changed.Fire()
	return results
}

// StoppedResult is the answer for an entry that is committed but that this node
// did not apply.
type StoppedResult struct{ Cause error }

func (m *appliedMachine) apply(entry *raft.Log) any {
	var result any
	switch entry.Type {
	case raft.LogCommand:
		m.bytes.Add(int64(len(entry.Data)))
		var fatal error
		if result, fatal = m.machine.Apply(entry.Index, entry.Data); fatal != nil {
			m.stop(fmt.Errorf("node: apply entry %d: %w", entry.Index, fatal))
			return StoppedResult{m.stopped}
		}
	case raft.LogConfiguration:
		m.config.Store(entry.Index)
		m.look(raft.DecodeConfiguration(entry.Data))
	}
	// Noted before applied shows the entry: SyncAppliedIndex of an entry that a caller has seen must
	// include it.
	m.appliedFile.Note(Position{m.machine.Incarnation(), entry.Index})
	m.applied.Store(entry.Index)
	return result
}

// look notices when this node is removed. A joining node is also sent configurations from before
// it was a member, which do not count.
func (m *appliedMachine) look(configuration raft.Configuration) {
	for _, server := range configuration.Servers {
		if server.ID == m.id {
			m.member.Store(true)
			return
		}
	}
	if m.member.Load() {
		m.fail(fmt.Errorf("node: %w", ErrRemoved))
	}
}

func (m *appliedMachine) stop(cause error) {
	m.stopped = cause
	m.fail(cause)
}

// Apply implements raft.FSM; Raft calls ApplyBatch instead.
func (m *appliedMachine) Apply(entry *raft.Log) any { return m.ApplyBatch([]*raft.Log{entry})[0] }

// Snapshot implements raft.FSM. A stopped state is behind Raft's applied index: its snapshot would
// lack entries that Raft believes to be in it.
func (m *appliedMachine) Snapshot() (raft.FSMSnapshot, error) {
	if m.stopped != nil {
		return nil, m.stopped
	}
	snapshot, err := m.machine.Snapshot()
	if err != nil {
		return nil, err
	}
	if snapshot == nil {
		return nil, errors.New("node: snapshot: none given") // Raft would panic
	}
	return persistedSnapshot{abortableSnapshot{snapshot, &m.aborted}}, nil
}

// Restore implements raft.FSM.
func (m *appliedMachine) Restore(content io.ReadCloser) error {
	meta, err := metaOf(content)
	if err == nil {
		err = m.stopped
	}
	if err == nil {
		err = m.machine.Restore(readerFunc(func(into []byte) (int, error) {
			if m.aborted.Load() {
				return 0, ErrClosed
			}
			return content.Read(into)
		}))
	}
	if err == nil { // last: a snapshot that does not verify must not cost the log
		err = m.joins(meta.Index, meta.Term)
	}
	m.lastFail = err
	if err != nil {
		return err
	}
	m.restores.Add(1)
	m.config.Store(meta.ConfigurationIndex)
	m.appliedFile.Note(Position{m.machine.Incarnation(), meta.Index})
	// Not meta.Index: that may be an entry of Raft's own, which never reaches a state. A follower
	// that is asked for this index would wait until something else is written.
	m.applied.Store(max(m.machine.AppliedIndex(), meta.ConfigurationIndex))
	m.look(meta.Configuration)
	m.changed.Fire()
	return nil
}

// persistedSnapshot writes a snapshot while later entries are applied. Raft
// cancels the sink where Persist fails, and closes it where it does not.
type persistedSnapshot struct{ content io.WriterTo }

func (p persistedSnapshot) Persist(sink raft.SnapshotSink) error {
	if spaceChecked, ok := sink.(*spaceCheckedSink); ok {
		if err := spaceChecked.fits(p.content); err != nil {
			return err
		}
	}
	_, err := p.content.WriteTo(sink)
	return err
}

func (persistedSnapshot) Release() {}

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
