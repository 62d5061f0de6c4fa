package replog

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// watchedDeletes calls a function before each deletion.
type watchedDeletes struct {
	raft.LogStore
	before func()
}

func (w watchedDeletes) DeleteRange(first, last uint64) error {
	w.before()
	return w.LogStore.DeleteRange(first, last)
}

func TestEntriesAreStoredDuringACompaction(t *testing.T) {
	const entries = 40 * compactBatchSize
	store := raft.NewInmemStore()
	for index := uint64(1); index <= entries; index++ {
		store.StoreLog(&raft.Log{Index: index})
	}
	log, stored, between := &tailRepairLog{lock: wait.NewLock(), raftLastIndex: entries}, make(chan error, 1), false
	var begin sync.Once
	log.LogStore = watchedDeletes{store, func() {
		begin.Do(func() { go func() { stored <- log.StoreLog(&raft.Log{Index: entries + 1}) }() })
		if between = between || log.raftLastIndex > entries; !between {
			time.Sleep(10 * time.Millisecond) // as a disk takes
		}
	}}
	if err := errors.Join(log.DeleteRange(1, entries-7), <-stored); err != nil {
		t.Fatal(err)
	}
	if first, _ := store.FirstIndex(); !between || first != entries-6 {
		t.Errorf("stored before the end: %v; the log begins at %d", between, first)
	}
}

// After a snapshot has replaced the whole log, Raft compacts from index 0.
func TestAnEmptyLogIsNotCompacted(t *testing.T) {
	log := &tailRepairLog{lock: wait.NewLock(), raftLastIndex: 1_000_000}
	log.LogStore = watchedDeletes{raft.NewInmemStore(), func() { t.Fatal("a deletion reached the disk") }}
	if err := log.DeleteRange(0, 990_000); err != nil {
		t.Fatal(err)
	}
}
