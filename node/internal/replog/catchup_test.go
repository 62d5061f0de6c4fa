package replog

import (
	"context"
	"errors"
	"io"
	"math"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// catchUp is a leader whose log begins with a snapshot, a new member, and the leader's link to it.
type catchUp struct {
	*testTransport
	leader, member *testNode
	leaderDisk     smallDisk
	memberDisk     fullDisk

	takes       time.Duration // for each snapshot
	begun       atomic.Int32  // snapshots
	losesAnswer atomic.Bool   // to snapshots
	differs     bool          // the leader's entries do not follow its snapshot
}

func (c *catchUp) InstallSnapshot(id raft.ServerID, target raft.ServerAddress, request *raft.InstallSnapshotRequest,
	response *raft.InstallSnapshotResponse, data io.Reader) error {
	c.begun.Add(1)
	if !wait.Sleep(c.cluster.t.Context(), c.takes) {
		return errLost
	}
	if err := c.testTransport.InstallSnapshot(id, target, request, response, data); err != nil || c.losesAnswer.Load() {
		return errLost
	}
	return nil
}

func (c *catchUp) AppendEntries(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) error {
	own := *request
	if c.differs && own.PrevLogEntry > 0 {
		own.PrevLogTerm++
	}
	return c.testTransport.AppendEntries(id, target, &own, response)
}

// start returns when the first snapshot is on its way.
func (c *catchUp) start(t *testing.T) *catchUp {
	cluster, stores := newTestCluster(t), snapshotOnly(t, 100, 5, "a")
	cluster.must(stores.Log.Set([]byte(keyOwner), []byte("a ")))
	stores.DiskSpace = c.leaderDisk.ask
	c.leaderDisk.free.Store(1 << 29)
	c.leader = cluster.start("a", func(config *RaftConfig) {
		c.testTransport = config.Transport.(*testTransport)
		config.Memory, config.Transport = stores, c
	})
	cluster.until(c.leader.IsLeader)
	c.member = cluster.start("c", withDisk(&c.memberDisk))
	cluster.must(c.leader.AddMember(t.Context(), c.member.peer()))
	cluster.until(func() bool { return c.begun.Load() > 0 })
	return c
}

// compact makes more changes than the leader's log keeps, and a snapshot. It returns the first entry that is left.
func (c *catchUp) compact() uint64 {
	settings := c.leader.raft.ReloadableConfig()
	settings.TrailingLogs = 10
	c.cluster.must(c.leader.raft.ReloadConfig(settings))
	for range 100 {
		_, err := c.leader.propose("x")
		c.cluster.must(err)
	}
	c.cluster.must(c.leader.TakeSnapshot())
	first, err := c.leader.stores.log.FirstIndex()
	c.cluster.must(err)
	return first
}

func (c *catchUp) awaitCaughtUp() {
	c.cluster.t.Helper()
	c.cluster.until(func() bool { return c.member.AppliedIndex() == c.leader.AppliedIndex() })
	c.cluster.must(c.member.Err())
}

func TestAMemberJoinsABusyClusterOverASlowLink(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		c := (&catchUp{takes: 2 * time.Minute}).start(t)
		for range 5 {
			c.compact()
			virtualtime.Sleep(50 * time.Second)
		}
		// The leader's log never had the last entry of its first snapshot, so a second one is needed.
		if begun := c.begun.Load(); begun > 2 {
			t.Errorf("%d snapshots were sent", begun)
		}
		c.awaitCaughtUp()
		if first := c.leader.pruneBacklogs(); first != math.MaxUint64 {
			t.Errorf("entries from %d are kept for a member that has caught up", first)
		}
	})
}

func TestTheLogDoesNotGrowForAMemberThatIsStuck(t *testing.T) {
	t.Parallel()
	for name, trouble := range map[string]func(*catchUp){
		"it is silent": func(c *catchUp) {
			c.cluster.isolate(c.member)
			virtualtime.Sleep(backlogIdleTimeout + time.Second)
		},
		"it falls too far behind":          func(c *catchUp) { c.leader.fsm.appliedBytes.Add(backlogMarginBytes) },
		"the leader's disk is nearly full": func(c *catchUp) { c.leaderDisk.free.Store(1 << 20) },
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				c := (&catchUp{takes: time.Hour}).start(t)
				virtualtime.Sleep(time.Second)
				if first := c.compact(); first != 101 {
					t.Fatalf("while the snapshot at 100 is sent, the log begins at %d", first)
				}
				trouble(c)
				if first := c.compact(); first < 200 {
					t.Errorf("the log still begins at %d", first)
				}
			})
		})
	}
}

func TestRepeatedSnapshotsDoNotStopAHealthyMember(t *testing.T) {
	t.Parallel()
	for name, cause := range map[string]func(*catchUp) *atomic.Bool{
		"the leader gives up before the answer": func(c *catchUp) *atomic.Bool { return &c.losesAnswer },
		"the disk takes no entries":             func(c *catchUp) *atomic.Bool { return &c.memberDisk.full },
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				c := (&catchUp{takes: time.Second}).start(t)
				cause(c).Store(true)
				virtualtime.Sleep(time.Minute)
				cause(c).Store(false)
				c.awaitCaughtUp()
				if restores := c.member.Stats().SnapshotRestores; restores != 1 {
					t.Errorf("the snapshot was restored %d times", restores)
				}
			})
		})
	}
}

func TestGuard08ALogThatFollowsNoSnapshotStopsTheNode(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		c := (&catchUp{takes: time.Second, differs: true}).start(t)
		if err := c.member.stopped(); !errors.Is(err, ErrDiverged) || c.member.Stats().SnapshotRestores != 1 {
			t.Errorf("after %d snapshots: %v", c.member.Stats().SnapshotRestores, err)
		}
	})
}

func TestALeaderThatHangsInASnapshotDoesNotBlockTheMember(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, c := threeNodes(t)
		stream, hanging := io.Pipe()
		defer hanging.Close()
		request := &raft.InstallSnapshotRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}, SnapshotVersion: raft.SnapshotVersionMax,
			Term: a.raft.CurrentTerm(), LastLogIndex: 100, Size: 10, Configuration: raft.EncodeConfiguration(raft.Configuration{})}
		go a.inmem.InstallSnapshot("c", "addr-c", request, new(raft.InstallSnapshotResponse), stream)
		hanging.Write([]byte("half."))
		cluster.isolate(a)
		virtualtime.Sleep(snapshotStallTimeout - time.Second)
		if progress, _ := c.SnapshotProgress("c"); progress != (SnapshotProgress{Transferred: 5, Size: 10, Attempt: 1}) {
			t.Errorf("the progress is %+v", progress)
		}
		cluster.leader(b, c)
		if _, still := c.SnapshotProgress("c"); still {
			t.Error("a snapshot that was given up is shown")
		}
	})
}

// largeState takes a minute to write or restore.
type largeState struct{ Machine }

func (s largeState) Snapshot() (io.WriterTo, error) { return s, nil }

func (largeState) WriteTo(w io.Writer) (int64, error) { return 0, forAMinute(w.Write) }

func (largeState) Restore(r io.Reader) error { return forAMinute(r.Read) }

func forAMinute(step func([]byte) (int, error)) error {
	for range 30 {
		<-time.After(2 * time.Second)
		if _, err := step(make([]byte, 1)); err != nil {
			return err
		}
	}
	return nil
}

func TestCloseDoesNotWaitForALargeSnapshot(t *testing.T) {
	t.Parallel()
	for name, begin := range map[string]func(*catchUp, *testNode){
		"written": func(c *catchUp, n *testNode) {
			c.cluster.bootstrap(n)
			go n.TakeSnapshot()
		},
		"restored": func(c *catchUp, n *testNode) { c.cluster.must(c.leader.AddMember(context.Background(), n.peer())) },
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				c := new(catchUp).start(t)
				n := c.cluster.start("large", func(config *RaftConfig) { config.Machine = largeState{config.Machine} })
				begin(c, n)
				virtualtime.Sleep(time.Second)
				n.close()
			})
		})
	}
}
