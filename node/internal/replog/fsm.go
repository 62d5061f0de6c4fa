package replog

import (
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// An fsmAdapter implements [raft.BatchingFSM] on top of a [Machine].
//
// It also tracks which entries the state includes. Raft's own applied index is unsuitable for that,
// because it advances as soon as Raft has queued an entry for the state machine. Finally, the
// adapter stops the log if the Machine returns a fatal error or this node is removed from the
// cluster.
type fsmAdapter struct {
	selfID      raft.ServerID
	machine     Machine
	appliedFile *AppliedIndexFile              // persists the applied index, to detect a rollback of the log
	checkMeta   func(raft.SnapshotMeta) error  // compares a snapshot's metadata with the restored state
	alignLog    func(index, term uint64) error // makes the log consistent with a restored snapshot
	fail        func(error)                    // stops the log permanently

	appliedIndex   atomic.Uint64 // index of the last command or configuration that the state includes
	configIndex    atomic.Uint64 // index of the last configuration that was applied or restored
	appliedBytes   atomic.Int64  // total size of the commands applied since the log was opened
	restoreCount   atomic.Uint64 // number of snapshots restored since the log was opened
	wasMember      atomic.Bool   // whether an applied or restored configuration has included this node
	wasSoleVoter   atomic.Bool   // whether this node is the only voter in the last such configuration
	appliedChanged wait.Signal   // fires when appliedIndex may have increased
	replayed       chan struct{} // closed when [Raft.replayCommitted] has finished

	// abortSnapshots makes the writing or restoring of a snapshot fail with ErrClosed. [Raft.Close]
	// sets it when its context is done, since a large snapshot could otherwise delay the shutdown.
	abortSnapshots atomic.Bool

	// These fields are used only during startup and by Raft's state machine goroutine, and so need
	// no lock.
	stopErr    error  // the Machine's fatal error; once it is set, no more entries are applied
	restoreErr error  // the result of the last Restore, saved because at startup Raft only logs it
	raftIndex  uint64 // the last index that Raft has delivered; behind appliedIndex after a replay
}

// ApplyBatch implements [raft.BatchingFSM]. Raft passes it commands and configurations in log order,
// but not its internal entries, such as no-ops and barriers.
func (a *fsmAdapter) ApplyBatch(entries []*raft.Log) []any {
	<-a.replayed
	a.raftIndex = entries[len(entries)-1].Index
	if a.stopErr == nil {
		// Record the entries before any request can see their effect, so that a crash cannot make this node
		// forget that they were committed. A failure must not keep a revocation from being applied, so it is
		// left to [Raft.appliedIndexLoop], which logs it and retries.
		a.appliedFile.Advance(Position{Incarnation: a.machine.Incarnation(), Index: a.raftIndex})
		_ = a.appliedFile.Sync()
	}

	results := make([]any, len(entries))
	for i, entry := range entries {
		switch {
		case a.stopErr != nil:
			results[i] = NotAppliedResult{Cause: a.stopErr}
		case entry.Index > a.appliedIndex.Load(): // otherwise it was replayed at the start
			results[i] = a.applyEntry(entry)
		}
	}
	a.appliedChanged.Broadcast()
	return results
}

// A NotAppliedResult takes the place of the [Machine]'s result for an entry that is committed, but
// that this node did not apply because of a fatal error.
type NotAppliedResult struct{ Cause error }

// applyEntry applies one entry and advances the applied index. It returns the Machine's result for a
// command, and nil for a configuration. If the Machine fails, it returns a [NotAppliedResult] and
// leaves the index unchanged.
func (a *fsmAdapter) applyEntry(entry *raft.Log) any {
	var result any
	switch entry.Type {
	case raft.LogCommand:
		a.appliedBytes.Add(int64(len(entry.Data)))
		var err error
		if result, err = a.machine.Apply(entry.Index, entry.Data); err != nil {
			a.stopApplying(fmt.Errorf("node: apply entry %d: %w", entry.Index, err))
			return NotAppliedResult{Cause: a.stopErr}
		}
	case raft.LogConfiguration:
		a.configIndex.Store(entry.Index)
		a.trackMembership(raft.DecodeConfiguration(entry.Data))
	}

	// Advance only updates the file's position in memory, and [Log.SyncAppliedIndex] writes that
	// position to disk. A caller may request that write as soon as appliedIndex shows the entry, so the
	// position must be advanced first.
	a.appliedFile.Advance(Position{Incarnation: a.machine.Incarnation(), Index: entry.Index})
	a.appliedIndex.Store(entry.Index)
	return result
}

// trackMembership records in a.wasMember whether a configuration has included this node, and stops the
// log if a later configuration does not. Absence alone is not enough to stop the log, because a node
// that joins also applies the configurations from before it was added.
func (a *fsmAdapter) trackMembership(configuration raft.Configuration) {
	a.wasSoleVoter.Store(isSoleVoter(configuration, a.selfID))
	for _, server := range configuration.Servers {
		if server.ID == a.selfID {
			a.wasMember.Store(true)
			return
		}
	}
	if a.wasMember.Load() {
		a.fail(fmt.Errorf("node: %w", ErrRemoved))
	}
}

// stopApplying stops the log, and prevents any further entries from being applied.
func (a *fsmAdapter) stopApplying(err error) {
	a.stopErr = err
	a.fail(err)
}

// Apply implements [raft.FSM]. In practice, Raft calls ApplyBatch instead.
func (a *fsmAdapter) Apply(entry *raft.Log) any { return a.ApplyBatch([]*raft.Log{entry})[0] }

// errReplayUnconfirmed means that the state has entries from [Raft.replayCommitted] that Raft has yet to deliver.
var errReplayUnconfirmed = errors.New("node: cannot take a snapshot until a leader has confirmed the log")

// Snapshot implements [raft.FSM].
func (a *fsmAdapter) Snapshot() (raft.FSMSnapshot, error) {
	if a.stopErr != nil {
		// Entries have been skipped, but Raft would label the snapshot as if it included them.
		return nil, a.stopErr
	}
	if a.raftIndex < a.appliedIndex.Load() {
		// Raft would label the snapshot with its own index, so that the later entries were applied twice.
		return nil, errReplayUnconfirmed
	}
	snapshot, err := a.machine.Snapshot()
	if err != nil {
		return nil, err
	}
	if snapshot == nil {
		return nil, errors.New("node: internal error: the state machine returned no snapshot") // Persist would panic
	}
	return fsmSnapshot{content: abortableSnapshot{content: snapshot, aborted: &a.abortSnapshots}}, nil
}

// Restore implements [raft.FSM]. Raft calls it at startup if there is a snapshot on disk, and after
// it has received a snapshot from the leader.
func (a *fsmAdapter) Restore(content io.ReadCloser) error {
	meta, err := a.restoreMachineAndLog(content)
	a.restoreErr = err
	if err != nil {
		return err
	}

	a.restoreCount.Add(1)
	a.raftIndex = meta.Index
	a.configIndex.Store(meta.ConfigurationIndex)
	a.appliedFile.Advance(Position{Incarnation: a.machine.Incarnation(), Index: meta.Index})
	// Do not use meta.Index, which may be the index of a no-op or a barrier. If this node becomes the
	// leader, followers may have to reach its appliedIndex before they serve a read. Their state machines
	// never receive no-ops and barriers, so such a read would block until the next command.
	a.appliedIndex.Store(max(a.machine.AppliedIndex(), meta.ConfigurationIndex))
	a.trackMembership(meta.Configuration)
	a.appliedChanged.Broadcast()
	return nil
}

// restoreMachineAndLog restores the Machine from a snapshot, and returns the snapshot's metadata.
//
// It also aligns the log with the snapshot. A snapshot that came from the leader need not match this
// node's log. Unless the log contains the snapshot's last entry, a.alignLog discards all entries up to
// that index.
func (a *fsmAdapter) restoreMachineAndLog(content io.ReadCloser) (raft.SnapshotMeta, error) {
	meta, err := snapshotMetaFromReader(content)
	if err != nil {
		return meta, err
	}
	if a.stopErr != nil {
		return meta, a.stopErr
	}

	abortable := readerFunc(func(p []byte) (int, error) {
		if a.abortSnapshots.Load() {
			return 0, ErrClosed
		}
		return content.Read(p)
	})
	if err := a.machine.Restore(abortable); err != nil {
		return meta, err
	}
	if err := a.checkMeta(meta); err != nil {
		return meta, err
	}
	// Aligning the log may discard entries, so it must wait until the Machine has accepted the
	// snapshot.
	return meta, a.alignLog(meta.Index, meta.Term)
}

// An fsmSnapshot implements [raft.FSMSnapshot] for a snapshot of a [Machine].
type fsmSnapshot struct{ content io.WriterTo }

// Persist writes the snapshot to sink, after checking that there is enough disk space if the sink
// supports that. The caller closes the sink if Persist succeeds, and cancels it otherwise.
func (s fsmSnapshot) Persist(sink raft.SnapshotSink) error {
	if checkedSink, ok := sink.(*spaceCheckedSink); ok {
		if err := checkedSink.checkSpaceFor(s.content); err != nil {
			return err
		}
	}
	_, err := s.content.WriteTo(sink)
	return err
}

// Release does nothing, because the snapshot holds no resources other than memory.
func (fsmSnapshot) Release() {}

// An abortableSnapshot wraps a snapshot so that writing it fails with [ErrClosed] once aborted is
// set.
type abortableSnapshot struct {
	content io.WriterTo
	aborted *atomic.Bool
}

func (s abortableSnapshot) WriteTo(w io.Writer) (int64, error) {
	return s.content.WriteTo(writerFunc(func(p []byte) (int, error) {
		if s.aborted.Load() {
			return 0, ErrClosed
		}
		return w.Write(p)
	}))
}

// writerFunc adapts a function to the [io.Writer] interface.
type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }
