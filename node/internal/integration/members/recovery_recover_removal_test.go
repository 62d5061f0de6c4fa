package members_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The state has removed a member whose vote Raft still needs.
func TestALeaderThatFailsDuringARemovalIsRecovered(t *testing.T) {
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
		stays.Crash()
		clustertest.RecoverAt(t, c, stays, leaves.Name)
		clustertest.AwaitCopies(t, c, stays, 1, "k")
		clustertest.CheckSignAt(t, stays, "k")
	})
}

// A leader that is cut off has a removal in its log that never takes effect. The others make a key meanwhile.
func TestRecoverAsksAMemberWhoseRemovalIsNotCommitted(t *testing.T) {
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
		clustertest.MembersOf(cutOff.Node).PeerIndexes.Advance(raft.ServerID(stays.ID().String()), 1000)
		proposeRemoval(t, c, cutOff, stays)
		cutOff.Close()
		c.Network.HealAll()
		c.Leader()
		clustertest.MakeKey(t, stays, "k")
		lost.Crash()
		s := clustertest.OpenStopped(t, c, cutOff)
		defer s.Close()
		wantRefusal := func(text string, lost ...string) {
			t.Helper()
			if _, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: lost}); !strings.Contains(fmt.Sprint(err), text) {
				t.Errorf("want %q, got %v", text, err)
			}
		}
		wantRefusal(stays.Name+" has a newer Raft log", lost.Name)
		wantRefusal(stays.Name+" responds at", lost.Name, stays.Name)
		id := strings.ToUpper(stays.ID().String())
		stays.Crash()
		wantRefusal(stays.Name+" does not respond", lost.Name)
		wantRefusal(stays.Name+" had log entry 1000", lost.Name, id)
		plan, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{lost.Name, stays.Name}, AcceptLoss: true})
		clustertest.Must(t, err)
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, stays.Name+" is lost") {
			t.Errorf("the plan does not tell its signers of the member:\n%s", notes)
		}
	})
}

// The member that is being removed still runs, and has nothing that the survivor lacks.
func TestARecoveryPlanSaysThatARemovalIsCompleted(t *testing.T) {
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
		s := clustertest.OpenStopped(t, c, leader)
		defer s.Close()
		plan, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{others[1].Name, others[2].Name}})
		clustertest.Must(t, err)
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, leaves.Name+" will be removed, as was requested") {
			t.Error(notes)
		}
	})
}

// proposeRemoval puts a removal into the log of a leader that has lost its majority, and does not know that yet.
func proposeRemoval(t *testing.T, c *nodetest.Cluster, leader, of *nodetest.Member) {
	n := clustertest.LocalOf(leader.Node)
	operator := local.Caller{Kind: local.CallerOperator, Fingerprint: c.Operators[0].Public().Fingerprint()}
	n.Propose(t.Context(), n.NewCommand(operator, local.NewRequestID(), &fsm.MemberRemove{Node: of.ID()}))
}
