package members_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// If a member lies about who is a member, that must not give anybody access after the
// liar was removed.
func TestSybilOfARemovedMemberIsOut(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		leader, liar := c.Leader(), c.Follower()
		sybil := dkek.Fingerprint{1, 2, 3}
		lieAboutMembers(liar.Node, sybil)
		meetStranger(leader.Node)
		virtualtime.Sleep(10 * time.Second)
		if letsIn(leader.Node, sybil) {
			t.Error("a stranger was admitted because one member named it")
		}
		if err := leader.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), &fsm.MemberRemove{Node: liar.ID()}); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(3 * time.Minute)
		if letsIn(leader.Node, sybil) {
			t.Error("a key that no committed change ever named can still speak Raft")
		}
	})
}

// A node trusts what a majority of the others says about the members, for a limited time.
func TestMembersAreHeardOf(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		leader, newcomer := c.Leader(), dkek.Fingerprint{1, 2, 3}
		for _, m := range c.Members {
			if m != leader {
				lieAboutMembers(m.Node, newcomer)
			}
		}
		meetStranger(leader.Node)
		virtualtime.Sleep(10 * time.Second)
		if !letsIn(leader.Node, newcomer) {
			t.Error("two of two others name a member, but it is not admitted")
		}
		virtualtime.Sleep(2 * time.Minute)
		if letsIn(leader.Node, newcomer) {
			t.Error("a member that was only named by others is admitted forever")
		}
	})
}

// A member counts once, however often it repeats a name.
func TestMemberIsCountedOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		leader, sybil := c.Leader(), dkek.Fingerprint{1, 2, 3}
		lieAboutMembersOften(c.Follower().Node, sybil)
		meetStranger(leader.Node)
		virtualtime.Sleep(10 * time.Second)
		if letsIn(leader.Node, sybil) {
			t.Error("a stranger was admitted because one member named it several times")
		}
	})
}

// The index in a single response neither cancels nor extends what a majority reports.
func TestOneIndexDoesNotDecideDiscovery(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	const ahead = 1 << 63
	newcomer := members.MemberIdentity{Node: dkek.NodeID{0xff}, Fingerprint: dkek.Fingerprint{1}, Addr: "new.example:1"}
	type response struct {
		index uint64
		lists bool // whether the response lists the newcomer
	}
	for name, tc := range map[string]struct {
		responses [3]response
		admitted  bool
	}{
		"one missed the join":      {[3]response{{ahead, true}, {ahead, true}, {1, false}}, true},
		"one understates":          {[3]response{{ahead, true}, {ahead, true}, {0, true}}, true},
		"one lags, one overstates": {[3]response{{1, true}, {ahead, true}, {ahead, false}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 4, nodetest.Options{Blank: true})
				m := c.Leader()
				for i, other := range clustertest.Others(c, m) {
					list := members.MemberListOf(other.View())
					list.Index = tc.responses[i].index
					if tc.responses[i].lists {
						list.Members = append(list.Members, newcomer)
					}
					local.Handle(clustertest.LocalOf(other.Node), members.MethodListMembers,
						func(context.Context, *fsm.Member, local.Empty) (members.MemberList, error) {
							return list, nil
						})
				}
				meetStranger(m.Node)
				virtualtime.Sleep(10 * time.Second)
				if got := letsIn(m.Node, newcomer.Fingerprint); got != tc.admitted {
					t.Errorf("admitted = %v, want %v", got, tc.admitted)
				}
			})
		})
	}
}

// lieAboutMembers makes the node answer requests for the members with an additional one.
func lieAboutMembers(n *node.Node, also dkek.Fingerprint) {
	local.Handle(clustertest.LocalOf(n), members.MethodListMembers, func(context.Context, *fsm.Member, local.Empty) (members.MemberList, error) {
		list := members.MemberListOf(clustertest.LocalOf(n).View())
		list.Index = 1 << 63
		list.Members = append(list.Members, members.MemberIdentity{Node: dkek.NodeID{0xff}, Fingerprint: also, Addr: "sybil.example:1"})
		return list, nil
	})
}

// meetStranger acts as if a stranger had connected.
func meetStranger(n *node.Node) { clustertest.MembersOf(n).Directory.SignalUnknownPeer() }

// lieAboutMembersOften makes the node answer with the same additional member several
// times, and between them with another entry for the same node.
func lieAboutMembersOften(n *node.Node, also dkek.Fingerprint) {
	local.Handle(clustertest.LocalOf(n), members.MethodListMembers, func(context.Context, *fsm.Member, local.Empty) (members.MemberList, error) {
		list := members.MemberListOf(clustertest.LocalOf(n).View())
		for range 3 {
			list.Members = append(list.Members, members.MemberIdentity{Node: dkek.NodeID{0xff}, Fingerprint: also, Addr: "sybil.example:1"},
				members.MemberIdentity{Node: dkek.NodeID{0xff}, Fingerprint: dkek.Fingerprint{9}, Addr: "sybil.example:1"})
		}
		return list, nil
	})
}
