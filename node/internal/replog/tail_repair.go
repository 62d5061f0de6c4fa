package replog

import (
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A tailRepairLog is a [raft.LogStore] whose content matches Raft's view of the log even after a
// write has failed.
//
// When a follower's last entries conflict with the leader's, Raft truncates the log, stores the
// leader's entries, and only then updates its cached last index. If the second step fails, Raft
// still counts the truncated entries as present. It fails to read them, and rejects everything
// that the leader sends from then on.
//
// A tailRepairLog therefore holds truncated entries in memory until the next successful write. If
// Raft tries to read one of them before that, they are written back first. If that fails too, Raft
// receives the error, and the leader's next request causes another attempt.
//
// The type also handles two kinds of deletion at the start of the log:
//
//   - Compaction: Raft deletes old entries that a snapshot includes. See compactLocked.
//   - Discarding: the node has loaded a snapshot whose last entry is not in its log, for example one
//     from the leader. All entries up to the end of that snapshot are obsolete. See discardPrefix.
type tailRepairLog struct {
	raft.LogStore

	// monitored is a lower layer of LogStore. It records failed writes, so that the node does not appear
	// healthy while it cannot store entries. Failed deletions must be reported to it explicitly, with
	// recordResult, which returns the error unchanged.
	monitored *monitoredLog

	// firstNeededIndex, if not nil, returns the index of the first entry that compaction must retain,
	// because a member that is catching up still needs it. It is set to [Raft.pruneBacklogs], which also
	// stops retaining entries for members that are too slow or do not respond.
	firstNeededIndex func() uint64

	// lock is held while the store is modified, and guards the fields below. The atomic fields may be
	// read without it.
	lock               wait.Lock
	raftLastIndex      uint64        // index of the last entry in the log, as far as Raft knows
	truncated          []*raft.Log   // deleted entries that Raft still counts as present, in order
	hasTruncated       atomic.Bool   // whether truncated is non-empty
	lastWriteUncertain bool          // whether a write or truncation has failed since the last successful write
	discardThrough     atomic.Uint64 // entries up to this index are obsolete but not yet deleted; 0 if none
}

// newTailRepairLog returns a tailRepairLog that wraps stores.log.
func newTailRepairLog(stores *raftStores) (*tailRepairLog, error) {
	lastIndex, err := stores.log.LastIndex()
	if err != nil {
		return nil, fmt.Errorf("node: read log: %w", err)
	}
	return &tailRepairLog{
		LogStore: stores.log, monitored: stores.monitored, lock: wait.NewLock(), raftLastIndex: lastIndex,
	}, nil
}

// GetLog implements [raft.LogStore]. If index is at or after the first truncated entry, GetLog first
// writes the truncated entries back.
func (t *tailRepairLog) GetLog(index uint64, entry *raft.Log) error {
	if index <= t.discardThrough.Load() {
		return raft.ErrLogNotFound
	}
	if t.hasTruncated.Load() {
		if err := t.undoTruncation(index); err != nil {
			return err
		}
	}
	return t.LogStore.GetLog(index, entry) // the error is not wrapped, because Raft compares it with ==
}

// undoTruncation writes the truncated entries back to the store, unless index precedes all of them.
func (t *tailRepairLog) undoTruncation(index uint64) error {
	t.lock <- struct{}{}
	defer t.lock.Release()
	if len(t.truncated) == 0 || index < t.truncated[0].Index {
		return nil
	}
	if err := t.writeTailLocked(t.truncated); err != nil {
		return fmt.Errorf("node: cannot write truncated entry %d back to the Raft log: %w", index, err)
	}
	return nil
}

// StoreLog implements [raft.LogStore].
func (t *tailRepairLog) StoreLog(entry *raft.Log) error { return t.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements [raft.LogStore].
func (t *tailRepairLog) StoreLogs(entries []*raft.Log) error {
	t.lock <- struct{}{}
	defer t.lock.Release()
	tail := entries
	if len(t.truncated) > 0 && t.truncated[0].Index < entries[0].Index {
		// Raft is appending after entries that it does not know to be truncated. Write those back
		// too, or the log would have a gap.
		gapSize := min(entries[0].Index-t.truncated[0].Index, uint64(len(t.truncated)))
		tail = slices.Concat(t.truncated[:gapSize], entries)
	}
	err := t.writeTailLocked(tail)
	if err != nil && slices.ContainsFunc(t.truncated, isConfiguration) && t.monitored.fail != nil {
		// Raft has dropped the truncated configuration, and would not adopt it again if the entry is written back.
		t.monitored.fail(fmt.Errorf("%w: replace a change of the members: %w", ErrDisk, err))
	}
	return err
}

// writeTailLocked writes entries so that they form the end of the log. If it succeeds, the store
// matches Raft's view again, and t.truncated is cleared. The caller must hold t.lock.
func (t *tailRepairLog) writeTailLocked(entries []*raft.Log) error {
	if err := t.deleteDiscardedLocked(); err != nil {
		return t.monitored.recordResult(err)
	}

	if t.lastWriteUncertain {
		// The failed write may have left entries in the store that Raft does not know about. They
		// must not remain after the new ones.
		if err := t.deleteFromLocked(entries[0].Index); err != nil {
			return t.monitored.recordResult(err)
		}
	}

	if err := t.LogStore.StoreLogs(entries); err != nil {
		t.lastWriteUncertain = true
		return err
	}
	t.lastWriteUncertain = false
	t.raftLastIndex = entries[len(entries)-1].Index
	t.setTruncatedLocked(nil)
	return nil
}

// deleteFromLocked deletes any entries at or after index first. The caller must hold t.lock.
func (t *tailRepairLog) deleteFromLocked(first uint64) error {
	last, err := t.LogStore.LastIndex()
	if err != nil {
		return err
	}
	if last < first {
		return nil
	}
	return t.LogStore.DeleteRange(first, last)
}

// setTruncatedLocked sets t.truncated and updates t.hasTruncated. The caller must hold t.lock.
func (t *tailRepairLog) setTruncatedLocked(entries []*raft.Log) {
	t.truncated = entries
	t.hasTruncated.Store(len(entries) > 0)
}

// DeleteRange implements [raft.LogStore]. Raft calls it either to compact the start of the log after
// a snapshot, or to truncate conflicting entries at the end.
func (t *tailRepairLog) DeleteRange(first, last uint64) error {
	// If the range overlaps an earlier truncation, undo that first, so that the store has the whole
	// range.
	if t.hasTruncated.Load() {
		if err := t.undoTruncation(last); err != nil {
			return err
		}
	}

	t.lock <- struct{}{}
	defer t.lock.Release()
	if last >= t.raftLastIndex { // the range reaches the end of the log
		return t.truncateLocked(first, last)
	}
	return t.compactLocked(first, last)
}

// truncateLocked deletes the entries from first to last at the end of the log. It saves them in
// t.truncated, in case they have to be written back. The caller must hold t.lock.
func (t *tailRepairLog) truncateLocked(first, last uint64) error {
	var saved []*raft.Log
	for index := first; index <= last; index++ {
		entry := new(raft.Log)
		if err := t.LogStore.GetLog(index, entry); err != nil {
			return err
		}
		saved = append(saved, entry)
	}
	err := t.LogStore.DeleteRange(first, last)
	if err != nil {
		t.lastWriteUncertain = true
		t.monitored.recordResult(err)
	}
	// Even a deletion that failed may have taken effect.
	t.setTruncatedLocked(saved)
	return err
}

// compactBatchSize is the maximum number of entries that compaction deletes in one transaction. With
// a large state, snapshots are rare and each makes tens of thousands of entries obsolete. Deleting
// them in a single transaction would block the storing of new entries for too long.
const compactBatchSize = 512

// compactLocked deletes the entries from first to last at the start of the log, except for those that
// another member still needs. The caller must hold t.lock, which is released between batches.
func (t *tailRepairLog) compactLocked(first, last uint64) error {
	if first == 0 {
		return nil // the log is empty, and each batch would still cost a sync
	}
	if t.firstNeededIndex != nil {
		last = min(last, t.firstNeededIndex()-1)
		if last < first {
			return nil
		}
	}
	for ; first+compactBatchSize <= last; first += compactBatchSize {
		if err := t.LogStore.DeleteRange(first, first+compactBatchSize-1); err != nil {
			return err
		}
		// Give a waiting writer the chance to acquire the lock.
		t.lock.Release()
		t.lock <- struct{}{}
	}
	return t.LogStore.DeleteRange(first, last)
}

// discardPrefix discards all entries up to and including index, which a restored snapshot has made
// obsolete. GetLog stops returning them at once, even if they cannot be deleted from the store.
//
// If the deletion fails, each subsequent write retries it first. No entry is written until the deletion
// has succeeded, because the new entries would appear to follow on from the obsolete ones.
func (t *tailRepairLog) discardPrefix(index uint64) {
	t.lock <- struct{}{}
	defer t.lock.Release()
	for len(t.truncated) > 0 && t.truncated[0].Index <= index {
		t.setTruncatedLocked(t.truncated[1:])
	}
	t.discardThrough.Store(max(index, t.discardThrough.Load()))
	_ = t.deleteDiscardedLocked() // retried by writeTailLocked
}

// deleteDiscardedLocked deletes the entries that discardPrefix has marked as obsolete, if there are
// any. The caller must hold t.lock.
func (t *tailRepairLog) deleteDiscardedLocked() error {
	through := t.discardThrough.Load()
	if through == 0 {
		return nil
	}
	first, err := t.LogStore.FirstIndex() // 0 if the log is empty
	if err != nil {
		return err
	}
	last, err := t.LogStore.LastIndex()
	if err != nil {
		return err
	}
	if first > 0 && first <= through {
		if err := t.LogStore.DeleteRange(first, min(through, last)); err != nil {
			return err
		}
	}
	t.discardThrough.Store(0)
	return nil
}
