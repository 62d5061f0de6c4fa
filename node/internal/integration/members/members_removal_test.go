package members_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A member that leaves, or is removed while it runs, stops, reports why, and cannot start
// again. The others continue, even if the member was their leader.
func TestLeave(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, who := range map[string]func(c *nodetest.Cluster) *nodetest.Member{
		"the leader": (*nodetest.Cluster).Leader, "a follower": (*nodetest.Cluster).Follower,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				leave(t, who, func(_ *nodetest.Cluster, m *nodetest.Member) error { return m.Leave(t.Context(), "moving out") })
			})
		})
		t.Run(name+" is removed", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				leave(t, who, func(c *nodetest.Cluster, m *nodetest.Member) error {
					by := c.Members[slices.IndexFunc(c.Members, func(other *nodetest.Member) bool { return other != m })]
					return by.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), &fsm.MemberRemove{Node: m.ID()})
				})
			})
		})
	}
}

// A removed node ends its process, so Raft must not need its vote for the next removal.
func TestRemovalsInARowKeepTheMajority(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 4, nodetest.Options{Blank: true})
		stays := c.Leader()
		for _, m := range c.Members {
			if m != stays {
				clustertest.Call(c, stays, api.MemberRemove, api.MemberRemoveRequest{Node: m.Name}, nil)
				c.Network.Crash(m.Host)
			}
		}
		virtualtime.Sleep(time.Minute)
		if !clustertest.StatusOnSocket(t.Context(), stays.Node).Quorum {
			t.Error("the last member has no majority")
		}
	})
}

func TestARemovalWaitsUntilRaftHasFollowedTheLastOne(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		stays := c.Leader()
		others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == stays })
		pause := clustertest.PauseAt(stays, "removal committed")
		clustertest.Call(c, stays, api.MemberRemove, api.MemberRemoveRequest{Node: others[0].Name}, nil)
		second := &fsm.MemberRemove{Node: others[1].ID()}
		pause.RunAndResume(c, func() {
			if err := others[1].Leave(t.Context(), ""); !errors.Is(err, replog.ErrNotAppended) {
				t.Errorf("the second removal: %v", err)
			}
		})
		clustertest.Must(t, stays.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), second))
	})
}

func TestARemovalDoesNotWaitForANewMember(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		stays, leaves, late := c.Leader(), c.Follower(), c.NewMember()
		late.Start()
		c.Network.Delay(stays.Host, late.Host, 50*time.Millisecond)
		clustertest.Must(t, late.Join(t.Context(), c.Token()))
		id := late.ID()
		late.Crash()
		virtualtime.Sleep(3 * time.Second) // the leader now waits for it to catch up
		if row, _ := stays.View().Member(id); row.Voter {
			t.Fatal("the new member already votes")
		}
		clustertest.Call(c, stays, api.MemberRemove, api.MemberRemoveRequest{Node: leaves.Name}, nil)
		c.Network.Crash(leaves.Host)
		virtualtime.Sleep(time.Minute)
		if !clustertest.StatusOnSocket(t.Context(), stays.Node).Quorum {
			t.Error("the last voter has no majority")
		}
	})
}

func leave(t *testing.T, who func(c *nodetest.Cluster) *nodetest.Member, how func(*nodetest.Cluster, *nodetest.Member) error) {
	c := nodetest.StartWith(t, 4, nodetest.Options{})
	clustertest.AwaitDevices(c)
	leaves := who(c)
	id := leaves.ID()
	if err := how(c, leaves); err != nil {
		t.Fatal(err)
	}
	c.Eventually("it stops", func() bool {
		select {
		case <-leaves.Done():
			return true
		default:
			return false
		}
	})
	if err := leaves.Err(); !errors.Is(err, node.ErrRemoved) {
		t.Errorf("it stopped for %v", err)
	}
	if err := leaves.Join(t.Context(), &api.JoinToken{Cluster: leaves.Cluster()}); !errors.Is(err, node.ErrRemoved) {
		t.Errorf("it joins again: %v", err)
	}
	leaves.Close()
	leader := c.Leader()
	if removed, ok := leader.View().Removed(id); !ok || removed.Index == 0 {
		t.Error("the others do not know that it left")
	}
	clustertest.MakeKey(t, leader, "after")
	if again, err := node.Open(t.Context(), leaves.Config); !errors.Is(err, node.ErrRemoved) {
		t.Errorf("it is started again: %v", err)
		if again != nil {
			again.Close(t.Context())
		}
	}
}

// A holder cannot leave if the others would be too few to put the DKEK together.
func TestLeaveKeepsEnoughHolders(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 2)
		if err := c.Follower().Leave(t.Context(), ""); !errors.Is(err, fsm.WrongState) {
			t.Errorf("one of two holders left: %v", err)
		}
	})
}

// A member that the answering voters need can neither leave nor be removed, and the
// attempt changes nothing. Here two of five voters are down. Those two can be removed.
func TestNobodyLeavesWhomTheOthersNeed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 5)
		clustertest.AwaitDevices(c)
		down := []*nodetest.Member{c.Members[3], c.Members[4]}
		ids := []dkek.NodeID{down[0].ID(), down[1].ID()}
		for _, m := range down {
			m.Crash()
		}
		leader := c.Leader()
		leaves := c.Follower()
		err := leaves.Leave(t.Context(), "")
		if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), "of 4 remaining voters, only 2") || !strings.Contains(err.Error(), down[0].Name) {
			t.Errorf("it left: %v", err)
		}
		remove := &fsm.MemberRemove{Node: leaves.ID()}
		if err := leader.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), remove); !errors.Is(err, fsm.WrongState) {
			t.Errorf("the program around a node removed it: %v", err)
		}
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		refused := b.Post(leader, "/v1/members/remove", api.MemberRemoveRequest{Node: leaves.ID().String()})
		clustertest.WantCode(t, refused, api.CodeWrongState)
		for _, id := range ids {
			clustertest.Decode[api.Ack](t, b.Post(leader, "/v1/members/remove", api.MemberRemoveRequest{Node: id.String()}))
		}
		clustertest.MakeKey(t, leader, "after")
	})
}

// An action that cannot be undone needs the complete name or ID: if the removal of node-1
// is repeated, it must not remove node-10.
func TestWhatIsForGoodWantsTheWholeName(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		b, leader, goes := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Leader(), c.Follower()
		id := goes.ID().String()
		for _, text := range []string{"", goes.Name[:len(goes.Name)-1], id[:8], id[:31], strings.ToUpper(goes.Name)} {
			clustertest.WantCode(t, b.Post(leader, "/v1/members/remove", api.MemberRemoveRequest{Node: text}), api.CodeNotFound)
		}
		clustertest.Decode[api.Ack](t, b.Post(leader, "/v1/members/remove", api.MemberRemoveRequest{Node: goes.Name}))
		clustertest.Decode[api.Ack](t, b.Post(leader, "/v1/members/remove", api.MemberRemoveRequest{Node: id}))
		if _, ok := leader.View().Removed(goes.ID()); !ok {
			t.Error("it is still a member")
		}
	})
}

// A majority would remain, but fewer readable shares than the threshold.
func TestNobodyLeavesWithAShareThatIsNeeded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 4)
		clustertest.AwaitDevices(c)
		for _, m := range c.Members {
			c.Eventually(m.Name+"'s share is reported", func() bool {
				row, ok := c.Members[0].View().Member(m.ID())
				return ok && row.Share != nil && row.Share.OK
			})
		}
		c.Members[3].Crash()
		leader := c.Leader()
		err := c.Follower().Leave(t.Context(), "")
		if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), "2 DKEK shares are available") || !strings.Contains(err.Error(), "3 are needed") {
			t.Errorf("it left with its share: %v", err)
		}
		clustertest.MakeKey(t, leader, "after")
	})
}

// A member that comes back with another address announces it, is found there and takes
// part. Its ID and its share stay the same.
func TestChangedAddress(t *testing.T) {
	t.Parallel()
	noAddressRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		clustertest.AwaitDevices(c)
		moves := c.Follower()
		id := moves.ID()
		moves.Close()
		moves.Host = "127.0.7.7"
		moves.Config.Listen = moves.Host + ":7400"
		moves.Config.Network = c.Network.Host(moves.Host)
		moves.Start()
		for _, m := range c.Members {
			c.Eventually(m.Name+" knows the new address", func() bool {
				row, ok := m.View().Member(id)
				return ok && row.Addr == "127.0.7.7:7400"
			})
		}
		// It is now needed for a majority, and its vote and share count.
		for _, m := range c.Members {
			if m != moves && m != c.Leader() {
				m.Crash()
				break
			}
		}
		clustertest.MakeKey(t, moves, "made-there")
		target := clustertest.BlankDevice(c, moves)
		opened := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
		c.Approve(opened, 1)
		c.Done(opened)
		clustertest.AwaitKeyCount(c, target, 1)
	})
}
