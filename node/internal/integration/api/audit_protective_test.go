package api_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// withFailingSink restarts a member with a required sink, and lets that fail. The function that it returns requires
// that an operator's request succeeds with its record pending, or else that the sink refuses it.
func withFailingSink(t *testing.T, c *nodetest.Cluster, m *nodetest.Member) func(bool, string, any, any) {
	withSink(&clustertest.Fixture{Cluster: c, T: t}, m).fail()
	c.Eventually("the sink fails", func() bool {
		_, err := m.Client().Random(t.Context(), 1)
		return errors.Is(err, node.ErrAuditSink)
	})
	return func(succeeds bool, route string, request, response any) {
		t.Helper()
		answer, err := clustertest.Dial(c, c.Operators[0], m).Do(t.Context(), route, request, response)
		refusal, refused := errors.AsType[*api.Error](err)
		if answer.AuditPending != succeeds || !succeeds && (!refused || refusal.Code != api.CodeUnavailable) {
			t.Errorf("%s %+v: record pending: %v, error: %v", route, request, answer.AuditPending, err)
		}
	}
}

func TestAFailingSinkBlocksNoProtectiveStep(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m, alice := c.Members[0], c.Operators[0]
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256})
		clustertest.Must(t, err)
		clustertest.Call(c, m, api.KeyDelete, api.KeyDeleteRequest{Key: "k"}, nil)
		clustertest.Call(c, m, api.ClientAdd, api.ClientAddRequest{
			Name: "app", Public: nodetest.NewOperator("app").Public().Public, Role: api.User,
			Prefixes: []string{""}, Verbs: api.Verbs(), ValidForSeconds: 7200,
		}, nil)
		var opened api.Ceremony
		clustertest.Call(c, m, api.OperatorGovern, api.GovernRequest{
			Number: 1, Add: []api.OperatorKey{{Name: "eve", Public: nodetest.NewOperator("eve").Public().Public}},
		}, &opened)
		signed := func(domain fsm.Domain) api.CeremonySignRequest {
			signature, err := fsm.SignMessage(alice.Key, domain, opened.Open)
			clustertest.Must(t, err)
			return api.CeremonySignRequest{ID: opened.ID, Operator: alice.Public().Fingerprint().String(), Signature: signature}
		}
		limit := func(count int64) api.ClientLimitRequest {
			return api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "*", Count: count, PerSeconds: 60}}
		}

		want := withFailingSink(t, c, m)
		want(true, api.KeyUndelete, api.KeyRequest{Key: "k"}, new(api.Key))
		want(false, api.KeyDelete, api.KeyDeleteRequest{Key: "k"}, nil)
		want(true, api.ClientSet, api.ClientSetRequest{Client: "app", ValidForSeconds: 3600}, new(api.ClientChange))
		want(false, api.ClientSet, api.ClientSetRequest{Client: "app", ValidForSeconds: 3700}, nil)
		want(false, api.ClientSet, api.ClientSetRequest{Client: "app", Forever: true}, nil)
		want(true, api.ClientLimit, limit(5), new(api.Client))
		want(true, api.ClientLimit, limit(4), new(api.Client))
		want(false, api.ClientLimit, limit(5), nil)
		want(false, api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "*"}, nil)
		want(false, api.CeremonyApprove, signed(fsm.DomainApproval), nil)
		want(true, api.CeremonyDeny, signed(fsm.DomainDeny), new(api.Ceremony))
		lost := api.RetireRequest{Serial: "card", KCV: "0123456789abcdef", Lost: true, Reason: "stolen"}
		want(true, api.DeviceRetire, lost, new(api.Ack))
	})
}

func TestAStolenMemberIsRemovedWhileASinkFails(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	// Command version 10 cannot record in the log that a loss is accepted.
	for name, version := range map[string]uint64{"newest": fsm.CommandVersion, "older": 10} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{
					Operators: 2, Approvals: 2, Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) },
				})
				cluster, _ := c.Leader().View().Cluster()
				proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 2, Policy: fsm.Policy{DualControl: true}}
				opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
				clustertest.Must(t, err)
				c.Approve(opened.ID, 2)
				m, stolen := c.Members[0], c.Members[2].ID().String()
				want := withFailingSink(t, c, m)
				c.Members[2].Crash()
				c.Leader()
				want(false, api.MemberRemove, api.MemberRemoveRequest{Node: stolen, AcceptLoss: true}, nil)
				want(true, api.MemberRemove, api.MemberRemoveRequest{Node: stolen}, new(api.Ack))
				want(true, api.MemberRemove, api.MemberRemoveRequest{Node: stolen}, new(api.Ack)) // as after a lost answer
				for d := range m.View().FormerDevices() {
					retire := api.RetireRequest{Serial: d.Serial, Index: d.Index, Reason: "gone"}
					want(false, api.DeviceRetire, retire, nil)
					retire.Lost = true
					want(true, api.DeviceRetire, retire, new(api.Ack))
					return
				}
				t.Error("no device has left")
			})
		})
	}
}
