package members_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// runs fails the test if a member has stopped by itself.
func runs(t *testing.T, members ...*nodetest.Member) {
	t.Helper()
	for _, m := range members {
		if err := m.Err(); err != nil {
			t.Errorf("%s: %v", m.Name, err)
		}
	}
}

// Two of three nodes are destroyed, and the last one continues. Its keys work, and status says
// that a dead device can never be replaced.
func TestRestoreAtTheLastNode(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		clustertest.MakeKeys(t, c.Leader(), "k", 3)
		last, gone := c.Members[2], c.Members[:2]
		clustertest.AwaitCopies(t, c, last, 3, "k-0", "k-1", "k-2")
		clustertest.Must(t, clustertest.TakeSnapshot(last.Node)) // these keys stay on disk, and the next is in the log
		clustertest.MakeKeys(t, c.Leader(), "late", 1)
		clustertest.AwaitCopies(t, c, last, 3, "late-0")
		c.CrashAll(gone...)
		virtualtime.Sleep(15 * time.Second)
		alone := []*nodetest.Member{last}
		if _, err := clustertest.PlanRestore(t, c, alone, nil, operator.Restore{}); !strings.Contains(fmt.Sprint(err), "too few DKEK shares") {
			t.Errorf("without AcceptLoss: %v", err)
		}
		r := must(clustertest.PlanRestore(t, c, alone, nil, operator.Restore{AcceptLoss: true, Reason: "burnt"}))
		wantNote(t, r.Review(), "node-0 at 127.0.0.1:7400")
		wantNote(t, r.Review(), "no device can be provisioned")
		clustertest.Must(t, r.Finish())
		for i := range 3 {
			clustertest.CheckSignAt(t, c.Leader(), fmt.Sprintf("k-%d", i))
		}
		clustertest.CheckSignAt(t, last, "late-0")
		clustertest.MakeKeys(t, last, "after", 1)
		clustertest.CheckSignAt(t, last, "after-0")
		if count := last.View().Count(fsm.TableMembers); count != 1 {
			t.Errorf("%d members", count)
		}
		status := clustertest.Decode[api.Status](t, clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(last, "/v1/status"))
		if warnings := strings.Join(status.Warnings, "\n"); !strings.Contains(warnings,
			"can no longer reconstruct the DKEK to provision a device: 1 share is left (node-2), but 2 are needed (epoch 1)") ||
			strings.Contains(warnings, "reshare is due") || status.Restore.Possible {
			t.Errorf("status warns\n%s", warnings)
		}
		runs(t, last)
		last.Restart()
		clustertest.CheckSignAt(t, c.Leader(), "after-0")
	})
}

// Three of five nodes are lost. Both survivors continue with the newest entries that either has.
func TestRestoreFromTheFurthestSurvivor(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 5)
		leader := c.Leader()
		behind := c.Follower()
		others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == behind })
		for _, m := range others {
			c.Network.Partition(behind.Host, m.Host)
		}
		clustertest.MakeKeys(t, leader, "k", 3)
		furthest := others[0]
		if furthest == leader {
			furthest = others[1]
		}
		c.Eventually("the other survivor has everything",
			func() bool { return clustertest.LastLogIndex(furthest.Node) == clustertest.LastLogIndex(leader.Node) })
		clustertest.AwaitCopies(t, c, leader, 4, "k-0", "k-1", "k-2")
		c.CrashAll(others...)
		c.Network.HealAll()
		both := []*nodetest.Member{behind, furthest}
		clustertest.RestoreSurvivors(t, c, both...)
		for _, m := range both {
			for i := range 3 {
				clustertest.CheckSignAt(t, m, fmt.Sprintf("k-%d", i))
			}
		}
		clustertest.MakeKeys(t, c.Leader(), "after", 2)
		clustertest.AwaitCopies(t, c, furthest, 2, "after-0", "after-1")
		virtualtime.Sleep(time.Minute)
		runs(t, both...)
		for _, m := range both {
			m.Restart()
		}
		clustertest.CheckSignAt(t, c.Leader(), "after-1")
	})
}

// Members that come back after a restore without them learn that. They do not continue
// as the former cluster.
func TestLostMembersThatComeBackAreRefused(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKeys(t, c.Leader(), "k", 1)
		clustertest.AwaitCopies(t, c, c.Members[0], 3, "k-0")
		c.CrashAll()
		clustertest.RestoreSurvivors(t, c, c.Members[0])
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
		for _, m := range c.Members[1:] {
			c.Network.Resume(m.Host)
			opened, err := node.Open(t.Context(), m.Config)
			if !errors.Is(err, node.ErrRemoved) || !strings.Contains(err.Error(), "reported by the member at 127.0.0.1:7400") {
				if err == nil {
					opened.Close(t.Context())
				}
				t.Errorf("%s: %v", m.Name, err)
			}
		}
		runs(t, c.Members[0])
	})
}

// The survivor has heard that an entry was committed, but has not received it.
func TestRestoreLosesKnownEntriesOnlyIfAccepted(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		last := c.Members[2]
		clustertest.MembersOf(last.Node).PeerIndexes.Advance(raft.ServerID(c.Members[0].ID().String()), 1000)
		last.Close()
		c.Members[0].Crash()
		c.Members[1].Crash()
		const lost = "log entries after the newest evidence"
		if _, err := clustertest.PlanRestore(t, c, c.Members[2:], nil, operator.Restore{}); !strings.Contains(fmt.Sprint(err), lost) {
			t.Errorf("without AcceptLoss: %v", err)
		}
		wantNote(t, clustertest.RestoreAll(t, c, c.Members[2:], nil, operator.Restore{AcceptLoss: true}), lost)
	})
}

// If t holders are among the survivors, devices can still be filled. Here three of five
// voters are holders, and two of those are left.
func TestRestoreWithEnoughHolders(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		c.Add()
		c.Add()
		clustertest.MakeKeys(t, c.Leader(), "k", 2)
		clustertest.AwaitCopies(t, c, c.Leader(), 3, "k-0", "k-1")
		virtualtime.Sleep(5 * time.Second)
		c.CrashAll()
		clustertest.RestoreSurvivors(t, c, c.Members[:2]...)
		replaced := c.Members[1]
		replaced.Crash()
		replaced.NewDevice()
		replaced.Start()
		c.Eventually("the blank device is known", func() bool {
			m, ok := c.Leader().View().Member(replaced.ID())
			return ok && m.Device != nil && m.Device.KCV == [8]byte{}
		})
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: replaced.ID()})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		for i := range 2 {
			clustertest.CheckSignAt(t, replaced, fmt.Sprintf("k-%d", i))
		}
	})
}

// A cluster with open ceremonies continues without them.
func TestRestoreVoidsWhatIsOpen(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		if _, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		clustertest.AwaitCopies(t, c, c.Members[0], 3, "k")
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Eventually("all know of it", func() bool {
			_, ok := c.Members[0].View().Ceremony(opened.ID)
			return ok
		})
		c.CrashAll()
		clustertest.RestoreSurvivors(t, c, c.Members[0])
		c.Leader()
		if row, ok := c.Members[0].View().Ceremony(opened.ID); !ok || row.Outcome != fsm.OutcomeVoid {
			t.Errorf("the ceremony is %+v", row)
		}
		clustertest.CheckSignAt(t, c.Members[0], "k")
	})
}

// The lost members return before the recovered node starts. It must not split the cluster, nor tell them that they were removed.
func TestARecoveredNodeDoesNotStartBesideTheFormerCluster(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 4)
		recovered, lost := c.Members[0], c.Members[2:]
		virtualtime.Sleep(5 * time.Second)
		c.CrashAll(lost...)
		virtualtime.Sleep(15 * time.Second)
		recoverAsRelease080(t, c, recovered, lost...)
		lost[0].Start()
		startRefused(t, recovered, "declared lost is still running")
		lost[1].Start()
		createKey(t, c, "later")
		lost[0].Crash()
		lost[1].Crash()
		startRefused(t, recovered, "has newer Raft log entries")
	})
}

func startRefused(t *testing.T, m *nodetest.Member, why string) {
	t.Helper()
	opened, err := node.Open(t.Context(), m.Config)
	if err == nil {
		opened.Close(t.Context())
	}
	if !node.Final(err) || !strings.Contains(err.Error(), why) {
		t.Fatalf("want %q: %v", why, err)
	}
}
