package members_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// needSilentHolder takes the first share from the second of three members, which does not notice, and stops the third.
func needSilentHolder(c *nodetest.Cluster) (silent *nodetest.Member) {
	clustertest.RemoveFile(c.Members[1].Config.Memory, clustertest.ShareFileName(1, 1))
	c.Members[2].Crash()
	c.Leader()
	return c.Members[2]
}

func setDualControl(c *nodetest.Cluster, on bool) {
	cluster, _ := c.Leader().View().Cluster()
	proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 2, Policy: fsm.Policy{DualControl: on}, EndsDualControl: !on}
	opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(c.T.Context(), proposal, node.CeremonyOptions{})
	clustertest.Must(c.T, err)
	c.Approve(opened.ID, 2)
	c.Done(opened.ID)
}

func TestASilentHolderThatIsNeededIsRemovedOnlyIfTheLossIsAccepted(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	for _, row := range clustertest.SampleRows(t, []struct {
		version             uint64
		dualControl, former bool
	}{
		{fsm.CommandVersion, false, false},
		{fsm.CommandVersion, true, false},
		{fsm.CommandVersion, true, true},
		{fsm.AcceptLossSince - 1, true, false},
	}) {
		t.Run(fmt.Sprint(row), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{
					Operators: 2, Approvals: 2, Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(row.version) },
				})
				clustertest.AwaitDevices(c)
				if clustertest.MakeKey(t, c.Leader(), "k"); row.former {
					clustertest.RekeyUpTo(c, api.RekeyRewrap)
				}
				if row.dualControl {
					setDualControl(c, true)
				}
				silent, operator := needSilentHolder(c), clustertest.NewBrowser(t, c, c.Operators[0].Key)
				remove := func(accept bool) clustertest.Reply {
					return operator.Post(c.Leader(), "/v1/members/remove", api.MemberRemoveRequest{Node: silent.Name, AcceptLoss: accept})
				}
				if said := remove(false).APIError(); said.Code != api.CodeWrongState || !strings.Contains(said.Hint, "--accept-loss") {
					t.Fatalf("a plain removal: %+v", said)
				}
				switch {
				case row.version < fsm.AcceptLossSince:
					clustertest.WantCode(t, remove(true), api.CodeWrongState)
					setDualControl(c, false)
				case row.dualControl:
					virtualtime.Sleep(time.Second) // until the member has reported what the refused removal made it find
					clustertest.WantCode(t, remove(true), api.CodeUnapproved)
					asked := c.Leader().Ceremonies()[0]
					if len(asked.Warnings) == 0 {
						t.Error("the approvers are not told of the loss")
					}
					c.Approve(asked.ID, 1)
					clustertest.WantCode(t, remove(true), api.CodeUnapproved)
					clustertest.Must(t, c.Operators[1].Approve(t.Context(), c.Leader().Node, asked.ID))
				}
				clustertest.Decode[api.Ack](t, remove(true))
			})
		})
	}
}

// The advice of the refusal: the holder comes back, and a reshare repairs the other share. Then it can be removed, also when dead.
func TestAHolderIsRemovedOnceTheOthersHaveGoodShares(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		removal, operator := &fsm.MemberRemove{Node: c.Members[2].ID()}, c.Operators[0].Public().Fingerprint()
		silent := needSilentHolder(c)
		if err := c.Leader().ProposeAs(t.Context(), operator, removal); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("a program removes it: %v", err)
		}
		virtualtime.Sleep(time.Second)
		past := clustertest.LocalOf(c.Leader().Node) // as if the node had checked before the loss was reported
		caller, err := clustertest.CallerOf(c.Leader().Node, operator)
		clustertest.Must(t, err)
		if _, err := past.Propose(t.Context(), past.NewCommand(caller, local.NewRequestID(), removal)); !errors.Is(err,
			fsm.WrongState) {
			t.Fatalf("the state takes the removal: %v", err)
		}
		if _, err := past.ProposeAsSelf(t.Context(), &fsm.MemberRemove{Node: past.ID(), AcceptLoss: true}); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("a member accepts the loss of its share: %v", err)
		}
		silent.Start()
		virtualtime.Sleep(15 * time.Second)
		clustertest.Reshare(t, c, node.CeremonyOptions{})
		silent.Crash()
		clustertest.Must(t, c.Leader().ProposeAs(t.Context(), operator, removal))
		clustertest.ReplaceDevice(t, c, c.Members[1])
	})
}
