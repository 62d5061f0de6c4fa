package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/board"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func planEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.PlanList: withoutBody(func(_ context.Context, r *request) (api.PostedPlans, error) {
			return r.prunedBoard().List(r.boardCaller(), r.node.Now()), nil
		}),
		api.PlanShow: withBody(func(_ context.Context, r *request, q *api.PlanQuery) (api.PostedPlan, error) {
			return r.prunedBoard().Lookup(r.boardCaller(), q.ID, r.node.Now())
		}),
		api.PlanPost: withBody(func(_ context.Context, r *request, q *api.PlanPostRequest) (api.PostedPlan, error) {
			by := r.boardCaller()
			posted, err := r.prunedBoard().Post(by, *q, r.node.Now())
			if err == nil && by.Role == api.Operator {
				report := api.PlanReport{Name: by.Name, Fingerprint: by.Fingerprint, PlanProgress: q.PlanProgress}
				r.server.parts.Peers.RecordPlanReport(q.ID, r.server.plans.Summary(q.ID), report)
			}
			return posted, err
		}),
	}
}

// prunedBoard returns the node's board, after dropping what has expired or was posted by callers who have been removed.
func (r *request) prunedBoard() *board.Board {
	r.server.plans.Expire(r.node.Now(), func(c board.Caller) bool {
		var f dkek.Fingerprint
		local.DecodeID(f[:], c.Fingerprint)
		view := r.node.View()
		_, known := view.Cluster() // a node without a state knows of no removal
		return !known || callerWithKey(view, f).Role == c.Role
	})
	return &r.server.plans
}

func (r *request) boardCaller() board.Caller {
	return board.Caller{Name: r.caller.Name, Fingerprint: r.caller.Fingerprint.String(), Role: r.caller.Role}
}
