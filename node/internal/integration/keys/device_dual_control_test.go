package keys_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Under dual control a wipe needs a ceremony, also if the node's state hides the setting or claims approvals.
func TestAWipeUnderDualControl(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t) // it forges the state of a running node
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		front, victim, operator := c.Leader(), c.Follower(), c.Operators[0]
		cluster, _ := front.View().Cluster()
		proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 2, Policy: fsm.Policy{DualControl: true}}
		govern, err := clustertest.CeremoniesOf(front.Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(govern.ID, 2)
		c.Eventually("the node has the setting", func() bool { return victim.View().DualControl() })
		synctest.Wait()
		passOn := func() error {
			order := clustertest.SignStatement(t, operator, clustertest.DeviceStatement(t, victim, fsm.ActWipe))
			by := fsm.Approval{Operator: operator.Public().Fingerprint(), Signature: order.Signature}
			return sendOrder(t.Context(), front.Node, victim.ID(), order.Statement, by)
		}
		forged, _ := victim.View().Cluster()
		forged.Policy.DualControl = false
		if err := passOn(); !errors.Is(err, fsm.Unapproved) {
			t.Fatalf("with a state that hides the setting: %v", err)
		}
		forged.Policy.DualControl = true

		client, request := clustertest.Dial(c, operator, front), clustertest.WipeRequest(t, operator, victim)
		var said *api.Error
		if _, err := client.Do(t.Context(), api.DeviceWipe, request, nil); !errors.As(err, &said) || said.Pending == nil {
			t.Fatalf("without approvals: %v", err)
		}
		var row *fsm.Ceremony
		c.Eventually("the node has the ceremony", func() bool {
			for row = range victim.View().Ceremonies() {
			}
			return row.ID.String() == said.Pending.Ceremony
		})
		row.Approved = 1
		if err := passOn(); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("with a state that claims approvals: %v", err)
		}
		row.Approved = 0

		c.Approve(row.ID, 2)
		_, err = client.Do(t.Context(), api.DeviceWipe, request, nil)
		if info, _ := victim.Device.Info(t.Context()); err != nil || info.State == hsm.Ready {
			t.Fatalf("with approvals: %v, and the device is %s", err, info.State)
		}
		if ended := clustertest.AwaitEnd(c, row.ID); ended.Outcome != fsm.OutcomeSuccess {
			t.Errorf("the ceremony has ended as %s", ended.Outcome)
		}
	})
}

// A cluster can begin with dual control, and it holds for the program that embeds a node.
func TestAProgramDeletesSoonerUnderDualControl(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2, Policy: node.Policy{DualControl: !clustertest.Hosted()}})
		m := c.Leader()
		if cluster, _ := m.View().Cluster(); cluster.Hosted { // there it is turned on afterwards
			proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 2, Policy: fsm.Policy{DualControl: true}}
			govern, err := clustertest.CeremoniesOf(m.Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
			clustertest.Must(t, err)
			c.Approve(govern.ID, 2)
		}
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.AES256})
		clustertest.Must(t, err)
		var said *api.Error
		if err := clustertest.DeleteAfter(t.Context(), m.Node, "k", time.Hour); !errors.As(err, &said) || said.Pending == nil {
			t.Fatalf("without approvals: %v", err)
		}
		deleted := make(chan error)
		go func() {
			deleted <- clustertest.DeleteAfter(keys.WithApproval(t.Context(), keys.ApprovalOptions{Wait: time.Minute}), m.Node, "k", time.Hour)
		}()
		synctest.Wait()
		c.Approve(m.Ceremonies()[0].ID, 2)
		clustertest.Must(t, <-deleted)
	})
}
