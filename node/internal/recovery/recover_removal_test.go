package recovery_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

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
		virtualtime.Sleep(time.Minute) // it gets its vote
		hold := clustertest.HoldAt(stays, "removal committed")
		clustertest.Ask(c, stays, api.MemberRemove, api.MemberRemoveRequest{Node: leaves.Name}, nil)
		leaves.Crash()
		hold.Kill(c, stays)
		virtualtime.Sleep(time.Minute)
		if clustertest.StatusOnSocket(t.Context(), stays.Node).Quorum {
			t.Fatal("the manual names a limit that no longer holds")
		}
		stays.Crash()
		clustertest.RecoverAt(t, c, stays)
		clustertest.HeldBy(t, c, stays, 1, "k")
		clustertest.SignsAt(t, stays, "k")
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
		n := clustertest.LocalOf(cutOff.Node)
		operator := local.Caller{Kind: local.CallerOperator, Fingerprint: c.Operators[0].Public().Fingerprint()}
		n.Propose(t.Context(), n.Command(operator, local.NewRequest(), &fsm.MemberRemove{Node: stays.ID()}))
		cutOff.Crash()
		virtualtime.Sleep(time.Minute)
		clustertest.MakeKey(t, stays, "k")
		lost.Crash()
		c.Network.HealAll()
		s := clustertest.OpenStopped(t, c, cutOff)
		defer s.Close()
		_, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{lost.Name}})
		if !strings.Contains(fmt.Sprint(err), stays.Name+" has come further") {
			t.Error(err)
		}
	})
}
