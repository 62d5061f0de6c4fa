package replog

import (
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

// A snapshot may end with an entry of Raft's own, which no follower's state counts: the barrier of
// a new leader after which nothing was written. If a member that starts from this snapshot becomes
// leader, it must not make readers wait for that entry.
func TestASnapshotThatEndsWithABarrierKeepsNobodyWaiting(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		stores := map[string]*MemoryStores{"a": {}, "b": {}, "c": {}}
		keep := func(config *RaftConfig) { config.Memory = stores[config.ID] }
		cluster, a, b, c := threeNodes(t, keep)
		applied, err := a.propose("x")
		cluster.must(err)
		cluster.lead(c, a, b)
		cluster.must(c.raft.Snapshot().Error())
		if ends := c.Stats().SnapshotIndex; ends <= applied.Index {
			t.Fatalf("the snapshot ends at %d, and no barrier follows the command at %d", ends, applied.Index)
		}
		c.close()
		again := cluster.start("c", keep)
		cluster.lead(again, a, b)
		for _, n := range []*testNode{again, a, b} {
			began := time.Now()
			if _, err := n.ReadBarrier(t.Context()); err != nil || time.Since(began) > time.Second {
				t.Errorf("%s, at %d: a read took %v: %v", n.id, n.AppliedIndex(), time.Since(began), err)
			}
		}
	})
}

// countedSnapshots is a machine that counts how often a snapshot of its state was requested.
type countedSnapshots struct {
	*register
	asked atomic.Int32
}

func (c *countedSnapshots) Snapshot() (io.WriterTo, error) {
	c.asked.Add(1)
	return c.register.Snapshot()
}

// A member that was sent a snapshot has no log until more is written. It must not write that
// snapshot again at every check.
func TestAMemberThatWasSentASnapshotDoesNotRepeatIt(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		var machine countedSnapshots
		cluster, a, b, c := threeNodes(t, func(config *RaftConfig) {
			if config.ID == "c" {
				machine.register = config.Machine.(*register)
				config.Machine = &machine
			}
		})
		cluster.isolate(c)
		applied, err := a.propose("kept")
		cluster.must(err)
		cluster.until(func() bool { return b.AppliedIndex() >= applied.Index })
		cluster.must(a.raft.Snapshot().Error())
		cluster.must(a.stores.log.DeleteRange(1, applied.Index)) // as if these had been compacted away
		cluster.heal()
		cluster.until(func() bool { return c.Stats().SnapshotRestores == 1 })
		virtualtime.Sleep(10 * time.Minute)
		if last := c.raft.LastIndex(); last != applied.Index {
			t.Fatalf("its log ends at %d, and the snapshot at %d", last, applied.Index)
		}
		if asked := machine.asked.Load(); asked > 0 {
			t.Errorf("in ten quiet minutes it wrote %d snapshots", asked)
		}
	})
}

// A leader that got no answer sends the same snapshot again. The one that is written last must be
// kept, even if the clock was set back in between.
func TestASnapshotIsThereAfterTheClockWasSetBack(t *testing.T) {
	t.Parallel()
	dir, previous := t.TempDir(), ""
	write := func(t *testing.T) {
		t.Helper()
		store, err := openSnapshotStore(dir, NewRaftLogger(discard()), false)
		if err != nil {
			t.Fatal(err)
		}
		_, addresses := raft.NewInmemTransport("")
		sink, err := store.Create(raft.SnapshotVersionMax, 100, 2, raft.Configuration{}, 1, addresses)
		if err != nil {
			t.Fatal(err)
		}
		if err := sink.Close(); err != nil {
			t.Fatal(err)
		}
		_, content, err := store.Open(sink.ID())
		if err != nil {
			t.Fatalf("at %v: %v", time.Now(), err)
		}
		content.Close()
		if sink.ID() <= previous {
			t.Errorf("a start would prefer %s to the newer snapshot %s", previous, sink.ID())
		}
		previous = sink.ID()
	}
	for _, years := range []time.Duration{20, 10, 10} { // after 2000, when the time in a synctest bubble begins
		synctest.Test(t, func(t *testing.T) {
			virtualtime.Sleep(years * 365 * 24 * time.Hour)
			write(t)
		})
	}
}
