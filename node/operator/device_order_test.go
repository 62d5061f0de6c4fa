package operator_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestWipeAndRetireAskFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{})
		config, name := c.OperatorConfig(0), c.Leader().Name
		answer := errors.New("declined")
		config.Confirm = func(context.Context, operator.Question) error { return answer }
		op := operator.New(config)
		status, err := op.Client().DKEKStatus(ctx)
		must(t, err)
		lost := api.RetireRequest{Serial: "DENK01", Lost: true, Reason: "stolen", KCV: status.KCV}
		if _, _, err := op.RetireDevice(ctx, lost); !errors.Is(err, answer) {
			t.Errorf("a declined retire: %v", err)
		}
		if _, _, err := op.WipeDevice(ctx, name); !errors.Is(err, answer) {
			t.Errorf("a declined wipe: %v", err)
		}

		answer = nil
		_, _, err = op.RetireDevice(ctx, lost)
		must(t, err)
		lost.Serial, lost.KCV = "DENK02", "0123456789abcdef"
		if _, _, err := op.RetireDevice(ctx, lost); err == nil {
			t.Error("retired with a mistyped check value")
		}
		_, _, err = op.WipeDevice(ctx, name)
		must(t, err)
	})
}

// The signed order expires long before its ceremony does.
func TestWipeSucceedsAfterALateApproval(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		config := c.OperatorConfig(0)
		config.Confirm = func(context.Context, operator.Question) error { return nil }
		alice, bob := operator.New(config), operator.New(c.OperatorConfig(1))
		approve := func(id string) {
			review, err := bob.Review(ctx, id)
			must(t, err)
			_, err = bob.Approve(ctx, review)
			must(t, err)
		}
		policy, err := alice.Client().PolicyShow(ctx)
		must(t, err)
		policy.DualControl = new(true)
		opened, err := alice.Govern(ctx, api.GovernRequest{Policy: &policy})
		must(t, err)
		approve(opened.ID)

		waits := 0
		approveLate := func(p api.Pending) {
			waits++
			time.Sleep(16 * time.Minute)
			approve(p.Ceremony)
		}
		waiting := client.WithApproval(ctx, client.Approval{Wait: true, Progress: approveLate})
		if _, _, err := alice.WipeDevice(waiting, c.Leader().Name); err != nil || waits != 1 {
			t.Errorf("after %d approvals by bob: %v", waits, err)
		}
	})
}
