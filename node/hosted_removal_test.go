package node_test

import (
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// startHosted starts a cluster on a host's log that removes custodians some time after their
// servers.
func startHosted(t *testing.T, n int, removeAfter time.Duration) *clustertest.Fixture {
	t.Helper()
	f := clustertest.Start(t, n, nodetest.Options{Hosted: true})
	f.CrashAll()
	for _, m := range f.Members {
		m.Config.RemoveAfter = removeAfter
		m.Start()
	}
	for _, m := range f.Members {
		f.AwaitDevice(m)
	}
	return f
}

// hostRemoves makes the host remove the servers of these members, as it does when they are dead.
func hostRemoves(f *clustertest.Fixture, members ...*nodetest.Member) {
	f.T.Helper()
	for _, m := range members {
		f.Eventually("the host removes "+m.Name, func() bool {
			return f.Leader().Embedder.RemoveServer(raft.ServerID(m.Name), 0, time.Second).Error() == nil
		})
	}
}

// hostTakesBack starts a member that is down, and makes the host add its server again.
func hostTakesBack(f *clustertest.Fixture, m *nodetest.Member) {
	f.T.Helper()
	leader := f.Leader()
	m.Start()
	if err := leader.Embedder.AddVoter(raft.ServerID(m.Name), raft.ServerAddress(m.Host+":7300"), 0, time.Second).Error(); err != nil {
		f.T.Fatal(err)
	}
}

// sharePort lets a member that is down use a port on which its program listens, so that it cannot
// have another address.
func sharePort(f *clustertest.Fixture, m *nodetest.Member) {
	f.T.Helper()
	own := f.Network.Host(m.Host)
	listener, err := own.Listen(m.Config.Listen)
	if err != nil {
		f.T.Fatal(err)
	}
	f.T.Cleanup(func() { listener.Close() })
	shared := transport.NewShared(m.Config.Listen, own.Dial)
	m.Config.Network = shared
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			shared.Deliver(conn)
		}
	}()
}

func isMember(f *clustertest.Fixture, id dkek.NodeID) bool {
	_, ok := f.Leader().View().Member(id)
	return ok
}

// removalSaid returns what the status of a node says of a member's removal, and its warning.
func removalSaid(t *testing.T, at *nodetest.Member, name string) (*api.Removal, string) {
	t.Helper()
	status := clustertest.StatusOnSocket(t.Context(), at.Node)
	var removal *api.Removal
	for _, m := range status.Members {
		if m.Name == name {
			removal = m.Removal
		}
	}
	for i, topic := range status.Topics {
		if topic == api.TopicRemoval && strings.HasPrefix(status.Warnings[i], name+": ") {
			return removal, status.Warnings[i]
		}
	}
	return removal, ""
}

// A host that removes dead servers and takes them back when they return loses no custodian.
func TestACustodianComesBackWithItsServer(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 4, time.Minute)
		f.Create(f.Leader(), "before", hsm.Ed25519)
		away := f.Follower()
		id := away.ID()
		away.Crash()
		hostRemoves(f, away)
		virtualtime.Sleep(50 * time.Second)
		f.Create(f.Leader(), "meanwhile", hsm.Ed25519)
		hostTakesBack(f, away)
		virtualtime.Sleep(time.Minute)
		if away.ID() != id || !isMember(f, id) {
			t.Fatal("the custodian is no member any more")
		}
		f.Create(away, "after", hsm.Ed25519)
		for _, key := range []string{"before", "meanwhile"} {
			f.CheckSign(away, key)
		}
		if removal, warning := removalSaid(t, f.Leader(), away.Name); removal != nil || warning != "" {
			t.Errorf("status still says %+v, %q", removal, warning)
		}
	})
}

// lineCounter counts the lines of a log.
type lineCounter struct{ atomic.Int64 }

func (c *lineCounter) Write(line []byte) (int, error) {
	c.Add(1)
	return len(line), nil
}

// A server that stays away takes its custodian along. When it returns after all, the custodian
// says how to join again. That works under the same name, and on a port that it shares with the
// program.
func TestACustodianIsRemovedAfterItsServer(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 4, time.Minute)
		f.Create(f.Leader(), "before", hsm.Ed25519)
		away := f.Follower()
		id := away.ID()
		away.Crash()
		hostRemoves(f, away)
		virtualtime.Sleep(50 * time.Second)
		if !isMember(f, id) {
			t.Fatal("the custodian was removed too early")
		}
		virtualtime.Sleep(20 * time.Second)
		if isMember(f, id) {
			t.Fatal("the custodian is still a member")
		}
		sharePort(f, away)
		var logged lineCounter
		away.Config.Logger = slog.New(slog.NewTextHandler(&logged, nil))
		hostTakesBack(f, away)
		<-away.Done()
		virtualtime.Sleep(5 * time.Second)
		before := logged.Load()
		virtualtime.Sleep(time.Minute)
		if lines := logged.Load() - before; lines > 0 {
			t.Errorf("it logs %d lines in a minute after it has stopped", lines)
		}
		if _, err := away.Key(t.Context(), "before"); !errors.Is(err, node.ErrRemoved) {
			t.Errorf("its program asks for a key: %v", err)
		}
		if _, err := away.Decrypt(t.Context(), "before", make([]byte, 32), nil); !errors.Is(err, node.ErrRemoved) {
			t.Errorf("its program uses a key: %v", err)
		}
		for _, step := range []string{"empty data directory", "nodectl cluster change --add"} {
			if err := away.Err(); !errors.Is(err, node.ErrRemoved) || !strings.Contains(err.Error(), step) {
				t.Errorf("it says nothing of %q: %v", step, err)
			}
		}
		away.Crash()
		clustertest.WipeMember(away)
		sharePort(f, away)
		clustertest.JoinAgain(t, f.Cluster, away)
		reshare := clustertest.OpenReshare(t, f.Leader(), node.CeremonyOptions{})
		f.Approve(reshare, 1)
		f.Done(reshare)
		f.Provision(away)
		f.AwaitDevice(away)
		f.CheckSign(away, "before")
	})
}

// Each leader counts the time from when it sees that a server is missing, so that it never removes
// a custodian too early: the server may have been back under another leader.
func TestEachLeaderCountsTheAbsenceAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 4, time.Minute)
		first, away := f.Leader(), f.Follower()
		id := away.ID()
		second := f.Members[slices.IndexFunc(f.Members, func(m *nodetest.Member) bool { return m != away && m != first })]
		away.Crash()
		hostRemoves(f, away)
		virtualtime.Sleep(50 * time.Second)
		for _, next := range []*nodetest.Member{second, first} {
			f.Eventually(next.Name+" leads", func() bool {
				f.Leader().Embedder.LeadershipTransferToServer(raft.ServerID(next.Name), raft.ServerAddress(next.Host+":7300")).Error()
				return f.Leader() == next
			})
			virtualtime.Sleep(50 * time.Second)
			if !isMember(f, id) {
				t.Fatal("the custodian was removed too early")
			}
		}
		virtualtime.Sleep(20 * time.Second)
		if isMember(f, id) {
			t.Error("the custodian is still a member")
		}
	})
}

// While fewer holders are left than it takes to fill a device, the shares of absent members may
// still be needed. No absent member is removed before enough others are there.
func TestAHostThatRemovesSeveralServers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 5, time.Minute) // it takes 3 holders
		f.Create(f.Leader(), "before", hsm.Ed25519)
		var away []*nodetest.Member
		for range 3 {
			m := f.Follower()
			away = append(away, m)
			m.Crash()
			hostRemoves(f, m)
		}
		ids := map[dkek.NodeID]bool{}
		for m := range f.Leader().View().Members() {
			ids[m.ID] = true
		}
		virtualtime.Sleep(6 * time.Minute)
		for id := range ids {
			if !isMember(f, id) {
				t.Fatal("a custodian was removed whose share is needed")
			}
		}
		if removal, warning := removalSaid(t, f.Leader(), away[0].Name); removal == nil || !strings.Contains(removal.Prevented, "3 are needed") ||
			!strings.Contains(warning, removal.Prevented) {
			t.Errorf("status says %+v, %q", removal, warning)
		}
		hostTakesBack(f, away[0])
		f.Eventually("the two others are removed", func() bool { return f.Leader().View().Count(fsm.TableMembers) == 3 })
		if !isMember(f, away[0].ID()) {
			t.Error("the custodian that is back was removed")
		}
		f.CheckSign(away[0], "before")
	})
}

// Status names an absent member at every node, and says until when it stays. An operator can
// remove it at once.
func TestStatusNamesAnAbsentMember(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 4, 0)
		away := f.Follower()
		id := away.ID()
		away.Crash()
		hostRemoves(f, away)
		gone := time.Now()
		virtualtime.Sleep(10 * time.Second)
		for _, m := range f.Members {
			if m == away {
				continue
			}
			removal, warning := removalSaid(t, m, away.Name)
			if removal == nil || removal.At == nil || removal.At.Sub(gone).Round(time.Minute) != 72*time.Hour || removal.Prevented != "" {
				t.Fatalf("%s says %+v", m.Name, removal)
			}
			for _, part := range []string{"left the host program's Raft cluster", removal.At.Format(time.RFC3339), "nodectl cluster remove " + away.Name} {
				if !strings.Contains(warning, part) {
					t.Errorf("%s does not say %q: %s", m.Name, part, warning)
				}
			}
		}
		// 3 of 3 voters, 3 of 4 holders with a threshold of 3
		if lose := clustertest.StatusOnSocket(t.Context(), f.Leader().Node).CanLose; lose.Voters != 1 || lose.Shares != 0 {
			t.Errorf("what can be lost: %+v", lose)
		}
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		clustertest.Decode[api.Ack](t, b.Post(f.Leader(), "/v1/members/remove", api.MemberRemoveRequest{Node: away.Name}))
		if isMember(f, id) {
			t.Error("it is still a member")
		}
	})
}

// The process of a server that the host removed may run on. It answers, but takes part in
// nothing, so it does not count.
func TestAnAbsentMemberThatAnswers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 4, 0) // it takes 3 holders
		away := f.Follower()
		id := away.ID()
		leader := f.Leader()
		n := clustertest.LocalOf(leader.Node)
		f.Eventually("it takes part", func() bool { return n.CanParticipate(id) })
		hostRemoves(f, away)
		row, _ := leader.View().Member(id)
		f.Eventually("it is absent", func() bool { return n.IsAbsentFromHostLog(row) })
		if n.IsLagging(id) || n.CanParticipate(id) { // later it may lag too, which would hide the cause
			t.Errorf("it could be chosen for a rewrap or an import, or it already lags (%t)", n.IsLagging(id))
		}
		virtualtime.Sleep(10 * time.Second)
		status := clustertest.StatusOnSocket(t.Context(), leader.Node)
		for _, m := range status.Members {
			if voter := m.Suffrage == "voter"; !m.Reachable || voter != (m.Name != away.Name) {
				t.Errorf("status says of %s: %s, reached: %v", m.Name, m.Suffrage, m.Reachable)
			}
		}
		if n.CanParticipate(id) {
			t.Error("it could be chosen again")
		}
		if holders := status.Restore.Holders; len(holders) != 3 || slices.Contains(holders, away.Name) || status.CanLose.Voters != 1 ||
			status.CanLose.Shares != 0 {
			t.Errorf("holders %v, what can be lost %+v", holders, status.CanLose)
		}
		if _, err := clustertest.CeremoniesOf(leader.Node).OpenReshare(t.Context(), node.CeremonyOptions{}); !errors.Is(err, fsm.WrongState) ||
			!strings.Contains(err.Error(), away.Name+" is not in the host program's Raft cluster") {
			t.Errorf("a reshare that gives it a share: %v", err)
		}
		blank := f.Members[slices.IndexFunc(f.Members, func(m *nodetest.Member) bool { return m != away && m != leader })]
		blank.Crash()
		blank.NewDevice()
		blank.Start()
		f.Provision(blank)
		f.AwaitDevice(blank)
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		clustertest.Decode[api.Ack](t, b.Post(leader, "/v1/members/remove", api.MemberRemoveRequest{Node: away.Name}))
		if isMember(f, id) {
			t.Error("it is still a member")
		}
	})
}

func TestAnAbsentMemberStaysWhileItHasTheLastDeviceOfAKey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startHosted(t, 3, time.Minute)
		f.Create(f.Leader(), "k", hsm.Ed25519)
		last := f.Members[0]
		id := last.ID()
		for _, m := range f.Members[1:] {
			clustertest.BlankDevice(f.Cluster, m)
		}
		last.Crash()
		hostRemoves(f, last)
		virtualtime.Sleep(3 * time.Minute)
		if _, warning := removalSaid(t, f.Leader(), last.Name); !isMember(f, id) || !strings.Contains(warning, "no working device") {
			t.Errorf("the member was removed, or the status does not explain why it stays: %q", warning)
		}
	})
}
