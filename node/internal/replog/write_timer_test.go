package replog

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// slowTransaction is the duration of a bbolt transaction if every sync takes a second.
const slowTransaction = 2 * time.Second

// A delayedStore delays every write.
type delayedStore struct {
	*raft.InmemStore
	delay atomic.Int64
}

func (s *delayedStore) sleep() { time.Sleep(time.Duration(s.delay.Load())) }

func (s *delayedStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

func (s *delayedStore) StoreLogs(entries []*raft.Log) error {
	s.sleep()
	return s.InmemStore.StoreLogs(entries)
}

func (s *delayedStore) Set(key, value []byte) error {
	s.sleep()
	return s.InmemStore.Set(key, value)
}

func (s *delayedStore) SetUint64(key []byte, value uint64) error {
	s.sleep()
	return s.InmemStore.SetUint64(key, value)
}

// withDelayedStore also gives the transport the timeout of a real node.
func withDelayedStore(config *RaftConfig) {
	log := &delayedStore{InmemStore: raft.NewInmemStore()}
	config.Memory = &MemoryStores{Log: log, Snapshots: raft.NewInmemSnapshotStore()}
	transport := config.Transport.(*testTransport)
	_, transport.InmemTransport = raft.NewInmemTransportWithTimeout(transport.LocalAddr(), 10*time.Second)
}

func threeDelayedNodes(t *testing.T) (cluster *testCluster, a, b, c *testNode) {
	cluster, a, b, c = threeNodes(t, withDelayedStore, withFastPath())
	t.Cleanup(func() { // Close cannot abort a request on the in-memory network
		for _, n := range []*testNode{a, b, c} {
			n.delayWrites(0)
			cluster.isolate(n)
		}
		time.Sleep(20 * time.Second)
	})
	return cluster, a, b, c
}

func (n *testNode) delayWrites(d time.Duration) {
	n.config.Memory.Log.(*delayedStore).delay.Store(int64(d))
}

// awaitLeader returns the first of the nodes to complete a takeover, and how long that took.
func awaitLeader(t *testing.T, among ...*testNode) (*testNode, time.Duration) {
	t.Helper()
	for start := time.Now(); time.Since(start) < 5*time.Minute; time.Sleep(50 * time.Millisecond) {
		for _, n := range among {
			if n.IsLeader() {
				return n, time.Since(start)
			}
		}
	}
	t.Fatal("no leader after five minutes")
	return nil, 0
}

func TestSlowDisksElectAndRetainALeader(t *testing.T) {
	// The disks become slow while the cluster is idle, so no node has measured them when node a fails.
	// A node that is behind cannot win, which forces the other one to be the candidate.
	for _, tc := range []struct{ name, slow, behind string }{
		{"all", "abc", ""}, {"one voter", "b", ""}, {"fast candidate", "c", "c"}, {"slow candidate", "b", "c"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				cluster, a, b, c := threeDelayedNodes(t)
				if tc.behind != "" {
					cluster.isolate(c)
					_, err := a.propose("missed")
					cluster.must(err)
					cluster.isolate(a)
					cluster.mu.Lock()
					delete(cluster.cut, [2]string{"b", "c"})
					delete(cluster.cut, [2]string{"c", "b"})
					cluster.mu.Unlock()
				}
				for _, n := range []*testNode{a, b, c} {
					if strings.Contains(tc.slow, n.id) {
						n.delayWrites(slowTransaction)
					}
				}
				cluster.isolate(a)
				leader, took := awaitLeader(t, b, c)
				t.Log("elected after", took)

				term := leader.raft.CurrentTerm()
				for _, n := range []*testNode{b, c, b, c} {
					_, err := n.propose(time.Now().String())
					cluster.must(err)
					_, err = n.ReadBarrier(t.Context())
					cluster.must(err)
				}
				if !leader.IsLeader() || leader.raft.CurrentTerm() != term {
					t.Error("the leader was not retained")
				}

				for _, n := range []*testNode{a, b, c} {
					if took, slow := n.SlowWriteTime(); slow != (n != a && strings.Contains(tc.slow, n.id)) {
						t.Errorf("%s reports %v, and that slow is %t", n.id, took, slow)
					}
					n.delayWrites(0)
				}
				cluster.heal()
				_, err := leader.propose("fast again")
				cluster.must(err)
				time.Sleep(15 * time.Second)
				for _, n := range []*testNode{a, b, c} {
					timeout := n.raft.ReloadableConfig().ElectionTimeout
					_, slow := n.SlowWriteTime()
					if slow || timeout != DefaultHeartbeatTimeout || n.leaderWait() != n.leaderWaitTimeout {
						t.Errorf("%s on a fast disk: timeout %v, wait %v, slow %t", n.id, timeout, n.leaderWait(), slow)
					}
				}
			})
		})
	}
}

func TestAReadDoesNotWaitForTheLeadersDisk(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, _ := threeDelayedNodes(t)
		a.delayWrites(5 * time.Second)
		go a.propose("stalled")
		time.Sleep(time.Second)
		start := time.Now()
		for _, n := range []*testNode{a, b} {
			_, err := n.ReadBarrier(t.Context())
			cluster.must(err)
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("two reads took %v", took)
		}
	})
}

func TestASingleStallDoesNotLengthenElections(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, _ := threeDelayedNodes(t)
		b.delayWrites(5 * time.Second)
		_, err := b.propose("stalled")
		cluster.must(err)
		time.Sleep(2 * time.Second)
		for _, n := range []*testNode{a, b} {
			if timeout := n.raft.ReloadableConfig().ElectionTimeout; timeout != DefaultHeartbeatTimeout {
				t.Errorf("%s has the election timeout %v", n.id, timeout)
			}
		}
	})
}
