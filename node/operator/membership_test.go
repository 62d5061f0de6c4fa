package operator_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func TestRemoveMemberDropsOnlyItsPin(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 1})
		first, second, third := c.Add(), c.Add(), c.Add()
		config := c.OperatorConfig(0)
		alice, bob := operator.New(config), operator.New(c.OperatorConfig(1))
		_, err := alice.RemoveMember(ctx, api.MemberRemoveRequest{Node: first.Name})
		must(t, err)
		if n := len(config.Cluster.Cluster.Members); n != 5 {
			t.Fatalf("%d members are pinned", n)
		}

		// Another member disappears from the nodes' lists during the removal.
		config.Notify = func(e operator.Event) {
			if e.Text == describe.RouteActivity(api.MemberRemove) {
				_, err := bob.Client().MemberRemove(ctx, api.MemberRemoveRequest{Node: third.Name})
				must(t, err)
				virtualtime.Sleep(time.Second)
			}
		}
		alice = operator.New(config)
		_, err = alice.RemoveMember(ctx, api.MemberRemoveRequest{Node: second.Name})
		must(t, err)
		if _, err := alice.Reshare(ctx, api.ReshareRequest{}); !errors.Is(err, operator.ErrMemberGone) {
			t.Fatalf("the pin of another member was dropped: %v", err)
		}
	})
}

func TestJoinTokenUnderDualControl(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), operator.New(c.OperatorConfig(1))
		approve := func(id string) {
			r, err := bob.Review(ctx, id)
			must(t, err)
			_, err = bob.Approve(ctx, r)
			must(t, err)
		}
		policy, err := alice.Client().PolicyShow(ctx)
		must(t, err)
		policy.DualControl = new(true)
		state, _ := c.Leader().View().Cluster()
		opened, err := alice.Govern(ctx, api.GovernRequest{Number: state.Operators.Number, Policy: &policy})
		must(t, err)
		approve(opened.ID)

		text, _, err := alice.CreateJoinToken(ctx, api.TokenCreateRequest{}, "")
		said, ok := errors.AsType[*api.Error](err)
		if text != "" || !ok || said.Pending == nil || said.Pending.Approvals != 1 {
			t.Fatalf("without the second approval: %v", err)
		}
		waiting := client.Approval{Wait: true, Progress: func(p api.Pending) { approve(p.Ceremony) }}
		text, _, err = alice.CreateJoinToken(client.WithApproval(ctx, waiting), api.TokenCreateRequest{Name: "b"}, "")
		must(t, err)
		token, err := api.ParseJoinToken(text)
		must(t, err)
		if token.Govern != state.Operators.Number+1 {
			t.Errorf("the token names operator set %d", token.Govern)
		}
	})
}
