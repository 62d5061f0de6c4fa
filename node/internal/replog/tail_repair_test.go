package replog

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// slippingDisk fails to store once, right after the log's last entries were deleted.
type slippingDisk struct {
	*raft.InmemStore
	armed, failing atomic.Bool
	failed         atomic.Int32
}

func (d *slippingDisk) DeleteRange(first, last uint64) error {
	if d.armed.Swap(false) {
		d.failing.Store(true)
	}
	return d.InmemStore.DeleteRange(first, last)
}

func (d *slippingDisk) StoreLog(entry *raft.Log) error { return d.StoreLogs([]*raft.Log{entry}) }

func (d *slippingDisk) StoreLogs(entries []*raft.Log) error {
	if d.failing.Swap(false) {
		d.failed.Add(1)
		return syscall.ENOSPC
	}
	return d.InmemStore.StoreLogs(entries)
}

// deposed makes c lead and take entries that no other member gets. Then another member leads and
// writes an entry. c stays cut off.
func deposed(t *testing.T, cluster *testCluster, a, b, c *testNode) {
	t.Helper()
	if _, err := a.propose("before"); err != nil {
		t.Fatal(err)
	}
	cluster.lead(c, a, b)
	cluster.isolate(c)
	for _, value := range []string{"tail 1", "tail 2", "tail 3"} {
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		_, err := c.ProposeAsLeader(ctx, []byte(value))
		cancel()
		if err == nil {
			t.Fatal("an entry that nobody else has was committed")
		}
	}
	_, err := cluster.leader(a, b).propose("new")
	cluster.must(err)
}

// A follower must replace its last entries by a leader's, and its disk takes nothing at that
// moment. It goes on when there is room again.
func TestAFailedWriteAfterATruncationHeals(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		disk := &slippingDisk{InmemStore: raft.NewInmemStore()}
		cluster, a, b, c := threeNodes(t, func(config *RaftConfig) {
			if config.ID == "c" {
				config.Memory = &MemoryStores{Log: disk, Snapshots: raft.NewInmemSnapshotStore()}
			}
		})
		deposed(t, cluster, a, b, c)
		disk.armed.Store(true)
		cluster.heal()
		want := []string{"before", "new"}
		cluster.until(func() bool { return slices.Equal(c.state.values(), want) })
		if disk.failed.Load() != 1 || c.DiskErr() != nil {
			t.Errorf("%d writes failed; trouble %v", disk.failed.Load(), c.DiskErr())
		}
		c.close()
		again := cluster.start("c", func(config *RaftConfig) {
			config.Memory = &MemoryStores{Log: disk, Snapshots: raft.NewInmemSnapshotStore()}
		})
		cluster.until(func() bool { return slices.Equal(again.state.values(), want) })
	})
}

// A leader may say that an entry is committed before it has sent that entry. The follower may have
// another entry at that index, which was never committed.
func TestAFollowerCommitsNothingThatItWasNotSent(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, c := threeNodes(t)
		deposed(t, cluster, a, b, c)
		var before raft.Log
		shared := c.AppliedIndex()
		cluster.must(c.stores.log.GetLog(shared, &before))
		leader := cluster.leader(a, b)
		request := &raft.AppendEntriesRequest{
			RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(leader.id), Addr: []byte(leader.inmem.LocalAddr())},
			Term:      leader.raft.CurrentTerm(), PrevLogEntry: shared, PrevLogTerm: before.Term, LeaderCommitIndex: leader.raft.CommitIndex(),
		}
		if err := leader.inmem.AppendEntries("c", c.inmem.LocalAddr(), request, new(raft.AppendEntriesResponse)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
		if got := c.state.values(); !slices.Equal(got, []string{"before"}) {
			t.Errorf("it has applied %v", got)
		}
	})
}

// failingDisk fails in every write of the log while failing is set, deletions included. If does is
// set, it does what it reports as failed.
type failingDisk struct {
	*raft.InmemStore
	failing atomic.Bool
	does    bool
}

func (d *failingDisk) write(do func() error) error {
	if !d.failing.Load() {
		return do()
	}
	if d.does {
		do()
	}
	return syscall.EIO
}

func (d *failingDisk) DeleteRange(first, last uint64) error {
	return d.write(func() error { return d.InmemStore.DeleteRange(first, last) })
}

func (d *failingDisk) StoreLog(entry *raft.Log) error { return d.StoreLogs([]*raft.Log{entry}) }

func (d *failingDisk) StoreLogs(entries []*raft.Log) error {
	return d.write(func() error { return d.InmemStore.StoreLogs(entries) })
}

// A follower's disk fails for a while, and may have done the writes that it reported as failed.
// That costs the follower only this time, whether its last entries must go or a snapshot replaces
// its whole log.
func TestALogOnAFailingDiskHeals(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ does, snapshot bool }{
		"not done":                                {false, false},
		"done, but reported as failed":            {true, false},
		"a snapshot, not done":                    {false, true},
		"a snapshot, done but reported as failed": {true, true},
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				disk := &failingDisk{InmemStore: raft.NewInmemStore(), does: test.does}
				memory := &MemoryStores{Log: disk, Snapshots: raft.NewInmemSnapshotStore()}
				onDisk := func(config *RaftConfig) {
					if config.ID == "c" {
						config.Memory = memory
					}
				}
				cluster, a, b, c := threeNodes(t, onDisk)
				deposed(t, cluster, a, b, c)
				want := []string{"before", "new"}
				if test.snapshot {
					for _, n := range []*testNode{a, b} {
						cluster.until(func() bool { return slices.Equal(n.state.values(), want) })
						cluster.must(n.raft.Snapshot().Error())
						cluster.must(n.stores.log.DeleteRange(1, n.AppliedIndex()))
					}
				}
				disk.failing.Store(true)
				cluster.heal()
				time.Sleep(10 * time.Second)
				if _, err := cluster.leader(a, b).propose("more"); err != nil {
					t.Errorf("the others: %v", err)
				}
				cluster.until(func() bool { return c.DiskErr() != nil })
				disk.failing.Store(false)
				want = append(want, "more")
				cluster.until(func() bool { return slices.Equal(c.state.values(), want) && c.DiskErr() == nil })
				c.close()
				again := cluster.start("c", onDisk)
				_, err := again.propose("last")
				cluster.must(err)
				if got := again.state.values(); !slices.Equal(got, append(want, "last")) {
					t.Errorf("started again, it has %v", got)
				}
			})
		})
	}
}

// Entries that a store holds and Raft does not know of would count as the log's end at the next
// start. These are entries that were written although the disk reported a failure, and entries
// that a snapshot has replaced but that could not be deleted then.
func TestALogHasNothingThatRaftDoesNotKnowOf(t *testing.T) {
	t.Parallel()
	entries := func(term uint64, indexes ...uint64) (all []*raft.Log) {
		for _, index := range indexes {
			all = append(all, &raft.Log{Index: index, Term: term})
		}
		return all
	}
	disk := &failingDisk{InmemStore: raft.NewInmemStore(), does: true}
	log := &tailRepairLog{lock: wait.NewLock(), LogStore: disk, monitored: &monitoredLog{}}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	holds := func(what string, first, last uint64) {
		t.Helper()
		if f, _ := disk.FirstIndex(); f != first {
			t.Errorf("%s: the log begins at %d, not %d", what, f, first)
		}
		if l, _ := disk.LastIndex(); l != last {
			t.Errorf("%s: the log ends at %d, not %d", what, l, last)
		}
	}
	must(log.StoreLogs(entries(1, 1, 2, 3)))
	disk.failing.Store(true)
	if log.StoreLogs(entries(1, 4, 5, 6)) == nil {
		t.Fatal("stored on a disk that fails")
	}
	disk.failing.Store(false)
	must(log.StoreLogs(entries(2, 4)))
	holds("after a write that was done but reported as failed", 1, 4)

	disk.failing.Store(true)
	disk.does = false
	log.discardPrefix(9)
	if err := log.GetLog(3, new(raft.Log)); err != raft.ErrLogNotFound {
		t.Errorf("an entry that a snapshot has replaced is read: %v", err)
	}
	if failure := log.monitored.failure.Load(); failure != nil { // only the next write would clear it
		t.Errorf("with nothing to write, it says %v", failure.err)
	}
	if log.StoreLogs(entries(3, 10)) == nil {
		t.Fatal("stored on a disk that fails")
	}
	if log.monitored.failure.Load() == nil {
		t.Error("it does not say that it cannot write")
	}
	disk.failing.Store(false)
	must(log.StoreLogs(entries(3, 10)))
	holds("after a snapshot at entry 9", 10, 10)
}

// Raft forgets a configuration when it truncates the entry. If the entry were written back after a failed write, the
// node would have stored a configuration that it does not use.
func TestAFailedWriteAfterATruncatedConfigurationStopsTheLog(t *testing.T) {
	t.Parallel()
	for _, truncated := range []raft.LogType{raft.LogCommand, raft.LogConfiguration} {
		var stopErr error
		disk := &slippingDisk{InmemStore: raft.NewInmemStore()}
		monitored := &monitoredLog{LogStore: disk, fail: func(err error) { stopErr = err }}
		log := &tailRepairLog{lock: wait.NewLock(), LogStore: monitored, monitored: monitored}
		if err := log.StoreLogs([]*raft.Log{{Index: 1, Term: 1}, {Index: 2, Term: 1, Type: truncated}}); err != nil {
			t.Fatal(err)
		}
		disk.armed.Store(true)
		if err := log.DeleteRange(2, 2); err != nil {
			t.Fatal(err)
		}
		if log.StoreLog(&raft.Log{Index: 2, Term: 2}) == nil {
			t.Fatal("the write did not fail")
		}
		if errors.Is(stopErr, ErrDisk) != (truncated == raft.LogConfiguration) {
			t.Errorf("after the truncation of a %v, the log has stopped with %v", truncated, stopErr)
		}
	}
}

// lostStore fails in every call.
type lostStore struct{ raft.LogStore }

func (lostStore) FirstIndex() (uint64, error)          { return 0, bbolterrors.ErrInvalidMapping }
func (lostStore) LastIndex() (uint64, error)           { return 0, bbolterrors.ErrInvalidMapping }
func (lostStore) GetLog(uint64, *raft.Log) error       { return bbolterrors.ErrInvalidMapping }
func (lostStore) StoreLogs([]*raft.Log) error          { return bbolterrors.ErrInvalidMapping }
func (lostStore) DeleteRange(first, last uint64) error { return bbolterrors.ErrInvalidMapping }

// A store that has given up stops the log even if something else comes before the next write:
// reading an entry, or deleting old ones.
func TestAStoreThatGaveUpIsNoticedBeforeAWrite(t *testing.T) {
	t.Parallel()
	for name, next := range map[string]func(*tailRepairLog) error{
		"a look":                    func(log *tailRepairLog) error { return log.GetLog(1, new(raft.Log)) },
		"last entries go":           func(log *tailRepairLog) error { return log.DeleteRange(3, 3) },
		"others after a snapshot's": func(log *tailRepairLog) error { return log.StoreLogs([]*raft.Log{{Index: 10, Term: 2}}) },
	} {
		var stopped error
		disk := &monitoredLog{LogStore: raft.NewInmemStore(), fail: func(err error) { stopped = err }}
		log := &tailRepairLog{lock: wait.NewLock(), LogStore: disk, monitored: disk}
		if err := log.StoreLogs([]*raft.Log{{Index: 1, Term: 1}, {Index: 2, Term: 1}, {Index: 3, Term: 1}}); err != nil {
			t.Fatal(err)
		}
		disk.recordResult(syscall.ENOMEM) // from the write after which the file was not mapped any more
		disk.LogStore = lostStore{}
		if name == "others after a snapshot's" {
			log.discardThrough.Store(9)
		}
		if err := next(log); err == nil || !errors.Is(stopped, syscall.ENOMEM) {
			t.Errorf("%s: %v; stopped: %v", name, err, stopped)
		}
	}
}
