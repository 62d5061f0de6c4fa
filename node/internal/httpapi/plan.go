package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/board"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// planEndpoints returns the endpoints of the node's board, where operators post plans (signed lists of steps)
// for other operators and approvers to find.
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
				// An operator's post can report the plan's progress or its cancellation.
				report := api.PlanReport{Name: by.Name, Fingerprint: by.Fingerprint, PlanProgress: q.PlanProgress}
				r.server.parts.Peers.RecordPlanReport(q.ID, r.server.plans.Summary(q.ID), report)
			}
			return posted, err
		}),
	}
}

// prunedBoard returns the node's board, after deleting expired posts and the posts of callers who have been
// removed or now have a different role.
func (r *request) prunedBoard() *board.Board {
	hasSameRole := func(poster board.Caller) bool {
		var fingerprint dkek.Fingerprint
		local.DecodeID(fingerprint[:], poster.Fingerprint)
		view := r.node.View()
		if _, isPinned := r.server.findPinnedOperator(view, fingerprint); isPinned {
			return poster.Role == api.Operator
		}
		_, hasState := view.Cluster() // without a state, the node cannot determine who was removed
		return !hasState || callerWithKey(view, fingerprint).Role == poster.Role
	}
	r.server.plans.Expire(r.node.Now(), hasSameRole)
	return &r.server.plans
}

func (r *request) boardCaller() board.Caller {
	return board.Caller{Name: r.caller.Name, Fingerprint: r.caller.Fingerprint.String(), Role: r.caller.Role}
}
