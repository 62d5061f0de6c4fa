package operator_test

import (
	"context"

	"github.com/keycustodian/keycustodian/node/operator"
)

func approvePlan(ctx context.Context, op *operator.Operator, id string, agrees func(*operator.Plan) bool) error {
	plan, err := op.ReviewPlan(ctx, id)
	if err != nil {
		return err
	}
	if !plan.Approved && !agrees(plan) { // show plan.Lines and plan.Steps
		return operator.ErrNotConfirmed
	}
	if err := op.ApprovePlan(ctx, plan); err != nil {
		return err
	}
	return op.FollowPlan(ctx, plan, operator.PlanOptions{})
}
