package replog

import (
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// tailRepairLog makes the log end where Raft believes that it ends, even after a failed write.
//
// If a follower's last entries differ from the leader's, Raft deletes them, stores the leader's,
// and only then notes the new end. If it cannot store them, it looks for the deleted entries,
// finds none, and refuses everything that it is sent from then on. So deleted entries stay in
// memory until others are stored in their place, and are put back before anything reads them. If
// that fails too, Raft gets the error and tries again.
type tailRepairLog struct {
	raft.LogStore
	monitored *monitoredLog
	// firstNeeded, if set, returns the first entry that a compaction must leave.
	firstNeededIndex func() uint64

	mu                 sync.Mutex    // held while writing
	raftLastIndex      uint64        // the log's last entry, as Raft believes
	truncated          []*raft.Log   // entries up to end that the store lacks, in order
	hasTruncated       atomic.Bool   // deleted is not empty
	lastWriteUncertain bool          // the last write failed, but may have been done all the same
	discardThrough     atomic.Uint64 // a snapshot has replaced the entries up to here, but they are not deleted yet; 0: none
}

func newTailRepairLog(stores *raftStores) (*tailRepairLog, error) {
	end, err := stores.log.LastIndex()
	if err != nil {
		return nil, fmt.Errorf("node: read log: %w", err)
	}
	return &tailRepairLog{LogStore: stores.log, monitored: stores.monitored, raftLastIndex: end}, nil
}

// GetLog implements raft.LogStore.
func (t *tailRepairLog) GetLog(index uint64, entry *raft.Log) error {
	if index <= t.discardThrough.Load() {
		return raft.ErrLogNotFound
	}
	if t.hasTruncated.Load() {
		if err := t.restoreTruncated(index); err != nil {
			return err
		}
	}
	return t.LogStore.GetLog(index, entry) // compared by Raft
}

// restoreTruncated stores the deleted entries again, if the one with this index is among them.
func (t *tailRepairLog) restoreTruncated(index uint64) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.truncated) == 0 || index < t.truncated[0].Index {
		return nil
	}
	if err := t.writeTailLocked(t.truncated); err != nil {
		return fmt.Errorf("node: entry %d cannot be put back: %w", index, err)
	}
	return nil
}

func (t *tailRepairLog) StoreLog(entry *raft.Log) error { return t.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements raft.LogStore.
func (t *tailRepairLog) StoreLogs(entries []*raft.Log) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := entries
	if len(t.truncated) > 0 && t.truncated[0].Index < entries[0].Index { // the new entries follow some of the deleted ones
		kept := min(entries[0].Index-t.truncated[0].Index, uint64(len(t.truncated)))
		all = append(t.truncated[:kept:kept], entries...)
	}
	return t.writeTailLocked(all)
}

// writeTailLocked writes the entries as the end of the log. The caller holds mu.
func (t *tailRepairLog) writeTailLocked(entries []*raft.Log) error {
	if err := t.deleteDiscardedLocked(); err != nil {
		return t.monitored.recordResult(err)
	}
	if t.lastWriteUncertain {
		last, err := t.LogStore.LastIndex()
		if err == nil && last >= entries[0].Index {
			err = t.LogStore.DeleteRange(entries[0].Index, last)
		}
		if err != nil {
			return t.monitored.recordResult(err)
		}
	}
	err := t.LogStore.StoreLogs(entries)
	if t.lastWriteUncertain = err != nil; err == nil {
		t.raftLastIndex = entries[len(entries)-1].Index
		t.setTruncatedLocked(nil)
	}
	return err
}

// setTruncatedLocked records which entries the store lacks. The caller holds mu.
func (t *tailRepairLog) setTruncatedLocked(entries []*raft.Log) {
	t.truncated = entries
	t.hasTruncated.Store(len(entries) > 0)
}

// DeleteRange implements raft.LogStore. Raft deletes either the log's last entries, or its first
// ones, which are in a snapshot.
func (t *tailRepairLog) DeleteRange(first, last uint64) error {
	if t.hasTruncated.Load() {
		if err := t.restoreTruncated(last); err != nil {
			return err
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if last < t.raftLastIndex {
		return t.compactLocked(first, last)
	}
	var deleted []*raft.Log
	for index := first; index <= last; index++ {
		entry := new(raft.Log)
		if err := t.LogStore.GetLog(index, entry); err != nil {
			return err
		}
		deleted = append(deleted, entry)
	}
	err := t.LogStore.DeleteRange(first, last)
	if err != nil {
		t.lastWriteUncertain = true
		t.monitored.recordResult(err)
	}
	t.setTruncatedLocked(deleted)
	return err
}

// compactBatchSize is how many entries one transaction of a compaction deletes. A large state leaves tens of
// thousands, and no entry is stored during a transaction.
const compactBatchSize = 512

// compactLocked deletes the first entries of the log. The caller holds mu, which is released between the steps.
func (t *tailRepairLog) compactLocked(first, last uint64) error {
	if t.firstNeededIndex != nil {
		if last = min(last, t.firstNeededIndex()-1); last < first {
			return nil
		}
	}
	for ; first+compactBatchSize <= last; first += compactBatchSize {
		if err := t.LogStore.DeleteRange(first, first+compactBatchSize-1); err != nil {
			return err
		}
		t.mu.Unlock()
		runtime.Gosched() // a writer that waits takes its turn
		t.mu.Lock()
	}
	return t.LogStore.DeleteRange(first, last)
}

// discardPrefix deletes all entries up to the one that a snapshot ends with. Nothing reads them any
// more, so a failed deletion can be repeated later. That must be before anything is stored:
// otherwise the new entries would seem to follow the old ones.
func (t *tailRepairLog) discardPrefix(index uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for len(t.truncated) > 0 && t.truncated[0].Index <= index {
		t.setTruncatedLocked(t.truncated[1:])
	}
	t.discardThrough.Store(index)
	_ = t.deleteDiscardedLocked() // if it fails, the next write repeats it or returns the error
}

// deleteDiscardedLocked deletes the entries that a snapshot has replaced. The caller holds mu.
func (t *tailRepairLog) deleteDiscardedLocked() error {
	end := t.discardThrough.Load()
	if end == 0 {
		return nil
	}
	first, err := t.LogStore.FirstIndex()
	if err != nil {
		return err
	}
	last, err := t.LogStore.LastIndex()
	if err != nil {
		return err
	}
	if first > 0 && first <= end {
		if err := t.LogStore.DeleteRange(first, min(end, last)); err != nil {
			return err
		}
	}
	t.discardThrough.Store(0)
	return nil
}
