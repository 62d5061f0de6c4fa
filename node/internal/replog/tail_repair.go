package replog

import (
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// tailLog makes the log end where Raft believes that it ends, even after a failed write.
//
// If a follower's last entries differ from the leader's, Raft deletes them, stores the leader's,
// and only then notes the new end. If it cannot store them, it looks for the deleted entries,
// finds none, and refuses everything that it is sent from then on. So deleted entries stay in
// memory until others are stored in their place, and are put back before anything reads them. If
// that fails too, Raft gets the error and tries again.
type tailLog struct {
	raft.LogStore
	disk *watchedLog
	// firstNeeded, if set, returns the first entry that a compaction must leave.
	firstNeeded func() uint64

	mu       sync.Mutex    // held while writing
	end      uint64        // the log's last entry, as Raft believes
	deleted  []*raft.Log   // entries up to end that the store lacks, in order
	owes     atomic.Bool   // deleted is not empty
	unsure   bool          // the last write failed, but may have been done all the same
	replaced atomic.Uint64 // a snapshot has replaced the entries up to here, but they are not deleted yet; 0: none
}

func newTailLog(stores *raftStores) (*tailLog, error) {
	end, err := stores.log.LastIndex()
	if err != nil {
		return nil, fmt.Errorf("node: read log: %w", err)
	}
	return &tailLog{LogStore: stores.log, disk: stores.disk, end: end}, nil
}

// GetLog implements raft.LogStore.
func (t *tailLog) GetLog(index uint64, entry *raft.Log) error {
	if index <= t.replaced.Load() {
		return raft.ErrLogNotFound
	}
	if t.owes.Load() {
		if err := t.putBack(index); err != nil {
			return err
		}
	}
	return t.LogStore.GetLog(index, entry) // compared by Raft
}

// putBack stores the deleted entries again, if the one with this index is among them.
func (t *tailLog) putBack(index uint64) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.deleted) == 0 || index < t.deleted[0].Index {
		return nil
	}
	if err := t.store(t.deleted); err != nil {
		return fmt.Errorf("node: entry %d cannot be put back: %w", index, err)
	}
	return nil
}

func (t *tailLog) StoreLog(entry *raft.Log) error { return t.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements raft.LogStore.
func (t *tailLog) StoreLogs(entries []*raft.Log) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := entries
	if len(t.deleted) > 0 && t.deleted[0].Index < entries[0].Index { // the new entries follow some of the deleted ones
		kept := min(entries[0].Index-t.deleted[0].Index, uint64(len(t.deleted)))
		all = append(t.deleted[:kept:kept], entries...)
	}
	return t.store(all)
}

// store writes the entries as the end of the log. The caller holds mu.
func (t *tailLog) store(entries []*raft.Log) error {
	if err := t.dropReplaced(); err != nil {
		return t.disk.saw(err)
	}
	if t.unsure {
		last, err := t.LogStore.LastIndex()
		if err == nil && last >= entries[0].Index {
			err = t.LogStore.DeleteRange(entries[0].Index, last)
		}
		if err != nil {
			return t.disk.saw(err)
		}
	}
	err := t.LogStore.StoreLogs(entries)
	if t.unsure = err != nil; err == nil {
		t.end = entries[len(entries)-1].Index
		t.lack(nil)
	}
	return err
}

// lack records which entries the store lacks. The caller holds mu.
func (t *tailLog) lack(entries []*raft.Log) {
	t.deleted = entries
	t.owes.Store(len(entries) > 0)
}

// DeleteRange implements raft.LogStore. Raft deletes either the log's last entries, or its first
// ones, which are in a snapshot.
func (t *tailLog) DeleteRange(first, last uint64) error {
	if t.owes.Load() {
		if err := t.putBack(last); err != nil {
			return err
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if last < t.end {
		return t.compact(first, last)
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
		t.unsure = true
		t.disk.saw(err)
	}
	t.lack(deleted)
	return err
}

// compactStep is how many entries one transaction of a compaction deletes. A large state leaves tens of
// thousands, and no entry is stored during a transaction.
const compactStep = 512

// compact deletes the first entries of the log. The caller holds mu, which is released between the steps.
func (t *tailLog) compact(first, last uint64) error {
	if t.firstNeeded != nil {
		if last = min(last, t.firstNeeded()-1); last < first {
			return nil
		}
	}
	for ; first+compactStep <= last; first += compactStep {
		if err := t.LogStore.DeleteRange(first, first+compactStep-1); err != nil {
			return err
		}
		t.mu.Unlock()
		runtime.Gosched() // a writer that waits takes its turn
		t.mu.Lock()
	}
	return t.LogStore.DeleteRange(first, last)
}

// replace deletes all entries up to the one that a snapshot ends with. Nothing reads them any
// more, so a failed deletion can be repeated later. That must be before anything is stored:
// otherwise the new entries would seem to follow the old ones.
func (t *tailLog) replace(index uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for len(t.deleted) > 0 && t.deleted[0].Index <= index {
		t.lack(t.deleted[1:])
	}
	t.replaced.Store(index)
	_ = t.dropReplaced() // if it fails, the next write repeats it or returns the error
}

// dropReplaced deletes the entries that a snapshot has replaced. The caller holds mu.
func (t *tailLog) dropReplaced() error {
	end := t.replaced.Load()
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
	t.replaced.Store(0)
	return nil
}
