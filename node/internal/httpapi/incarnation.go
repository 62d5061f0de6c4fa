package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/transport"
)

// planIncarnation returns an unsigned plan for resuming an embedded cluster after its host program was
// restored from a backup. The incarnation is a number that grows with each recovery or restore.
func planIncarnation(ctx context.Context, r *request, q *api.IncarnationPlanRequest) (api.IncarnationPlan, error) {
	plan, err := recovery.PlanNewIncarnation(ctx, r.node, r.server.pins, r.server.parts.Backups.Dir(), q.Reason)
	if err != nil {
		return api.IncarnationPlan{}, err
	}
	content, err := plan.Encode()
	return api.IncarnationPlan{Plan: content}, err
}

// beginIncarnation executes a plan from [planIncarnation] that the operators have signed.
func beginIncarnation(ctx context.Context, r *request, q *api.IncarnationRequest) (api.Ack, error) {
	plan, _, err := recovery.ParsePlan(q.Plan)
	if err != nil {
		return api.Ack{}, local.Malformed("%v", err)
	}
	var approvals []fsm.Approval
	for _, signed := range q.Approvals {
		operator, err := transport.ParseFingerprint(signed.Operator)
		if err != nil {
			return api.Ack{}, local.Malformed("%v", err)
		}
		approvals = append(approvals, fsm.Approval{Operator: dkek.Fingerprint(operator), Signature: signed.Signature})
	}
	return api.Ack{}, recovery.BeginIncarnation(ctx, r.node, r.server.pins, plan, approvals)
}
