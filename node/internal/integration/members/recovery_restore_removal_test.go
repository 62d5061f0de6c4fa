package members_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// The state has removed a member whose vote Raft still needs.
func TestALeaderThatFailsDuringARemovalIsRestored(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{})
		stays, leaves := c.Leader(), c.NewMember()
		clustertest.MakeKey(t, stays, "k")
		leaves.Start()
		clustertest.Must(t, leaves.Join(t.Context(), c.Token()))
		c.Eventually("it has its vote", func() bool {
			members := clustertest.StatusOnSocket(t.Context(), stays.Node).Members
			return len(members) == 2 && !slices.ContainsFunc(members, func(m api.Member) bool { return m.Suffrage != "voter" })
		})
		hold := clustertest.HoldAt(stays, "removal committed")
		clustertest.Call(c, stays, api.MemberRemove, api.MemberRemoveRequest{Node: leaves.Name}, nil)
		leaves.Crash()
		hold.Kill(c, stays)
		virtualtime.Sleep(time.Minute)
		if clustertest.StatusOnSocket(t.Context(), stays.Node).Quorum {
			t.Fatal("the manual names a limit that no longer holds")
		}
		clustertest.RestoreSurvivors(t, c, stays)
		clustertest.AwaitCopies(t, c, stays, 1, "k")
		clustertest.CheckSignAt(t, stays, "k")
	})
}

// A leader that is cut off has a removal in its log that never takes effect. The others make a key meanwhile.
func TestARestoreKeepsTheKeysOfAMemberWhoseRemovalIsNotCommitted(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		cutOff := c.Leader()
		others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == cutOff })
		stays, lost := others[0], others[1]
		for _, m := range others {
			c.Network.Partition(cutOff.Host, m.Host)
		}
		proposeRemoval(t, c, cutOff, stays)
		cutOff.Close()
		c.Network.HealAll()
		c.Leader()
		clustertest.MakeKey(t, stays, "k")
		c.CrashAll(stays, lost)

		// The uncommitted removal must not silence the member, whose log has an acknowledged key.
		both := []*nodetest.Member{cutOff, stays}
		restoreRefused(t, c, both, nil, "--trust "+stays.Name, operator.Restore{})
		names := []string{stays.Name}
		clustertest.RestoreAll(t, c, both, nil, operator.Restore{Base: stays.Name, Trust: names, Reinstate: names})
		clustertest.CheckSignAt(t, cutOff, "k")
	})
}

// The member that is being removed still runs, and has nothing that the survivor lacks.
func TestARestoreCompletesARemoval(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 4)
		leader := c.Leader()
		others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == leader })
		leaves := others[0]
		c.Network.Partition(leader.Host, leaves.Host)
		c.CrashAll(others[1:]...)
		proposeRemoval(t, c, leader, leaves)
		leader.Crash()
		c.Network.HealAll()
		virtualtime.Sleep(15 * time.Second)
		r := must(clustertest.PlanRestore(t, c, []*nodetest.Member{leader, leaves}, nil, operator.Restore{AcceptLoss: true}))
		wantNote(t, r.Review(), leaves.Name+" at "+leaves.Addr()+": it responds, but the evidence shows that it was removed")
	})
}

// proposeRemoval puts a removal into the log of a leader that has lost its majority, and does not know that yet.
func proposeRemoval(t *testing.T, c *nodetest.Cluster, leader, of *nodetest.Member) {
	n := clustertest.LocalOf(leader.Node)
	operator := local.Caller{Kind: local.CallerOperator, Fingerprint: c.Operators[0].Public().Fingerprint()}
	n.Propose(t.Context(), n.NewCommand(operator, local.NewRequestID(), &fsm.MemberRemove{Node: of.ID()}))
}
