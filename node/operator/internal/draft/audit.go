package draft

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// If the policy requires auditing, every member must have a required audit sink: a destination for audit records that
// the node's audit-required setting makes mandatory. This file adds that policy to a set-up, and checks the sinks.
//
// A set-up is the plan that turns prepared nodes into a cluster, and its draft lists the steps before they are signed.

// withRequiredAudit returns a copy of the draft of a set-up in which the cluster requires auditing from its start.
func withRequiredAudit(d engine.Draft) engine.Draft {
	d.Steps = slices.Clone(d.Steps)
	for i, step := range d.Steps {
		switch s := step.(type) {
		case *plan.Init:
			initStep := *s
			initStep.RequireAudit = true
			d.Steps[i] = &initStep
		case *plan.Create: // creates the DKEK; here the flag makes each approver check the policy
			create := *s
			create.RequireAudit = true
			d.Steps[i] = &create
		}
	}
	return d
}

// planRequiresAudit reports whether the remaining steps of a set-up specify required auditing.
func planRequiresAudit(p *engine.ReviewedPlan) bool {
	create := plan.FindTerms[*plan.Create](p.Steps)
	return create != nil && create.RequireAudit
}

// sinkProblem describes why a prepared node cannot be a member of a cluster that requires auditing, or returns "".
func sinkProblem(state api.SetupState) string {
	if state.Settings == nil || !state.Settings.RequiredSink {
		return "auditing is required, but the node has no required audit sink: " + hints.For(cause.NewNodeWithoutSink)
	}
	return ""
}

// chooseAudit decides whether the draft of a set-up requires auditing, and returns the resulting draft.
// s.RequireAudit is the operator's choice, or nil if they have made none.
//
//   - If there is a choice, d already reflects it. A choice that contradicts the policy of an existing cluster is an
//     error.
//   - Without a choice, an existing cluster retains its policy.
//   - Without a choice or a cluster, s.OfferAudit prompts the operator, provided that every node has a required sink.
func (dr *Drafter) chooseAudit(ctx context.Context, s Setup, d engine.Draft) (engine.Draft, error) {
	if dr.Trust.File.Cluster.ID != "" { // an earlier run of the set-up has created the cluster
		policy, err := dr.Client.PolicyShow(ctx)
		on := describe.RequiresAudit(policy)
		switch {
		case err != nil:
			return d, err
		case s.RequireAudit == nil && on:
			return withRequiredAudit(d), nil
		case s.RequireAudit != nil && *s.RequireAudit != on:
			return d, cause.AuditPolicyDiffers.Wrap(
				session.Invalidf("the cluster already exists, and its policy has require-audit=%t", on),
				*s.RequireAudit)
		}
		return d, nil
	}

	if s.RequireAudit != nil || s.OfferAudit == nil {
		return d, nil
	}
	for _, m := range d.Members {
		state, err := dr.QuerySetupState(ctx, m.Endpoint, nil)
		if err != nil {
			return d, err
		}
		if sinkProblem(state) != "" {
			return d, nil
		}
	}
	accepted, err := s.OfferAudit(ctx)
	if accepted {
		d = withRequiredAudit(d)
	}
	return d, err
}

// checkMemberSinks checks a change to the members, shares or DKEK of a running cluster. If the policy requires
// auditing, it returns an error for a member that stays in the cluster and reports having no required audit sink.
// Such a member refuses to take part in the plan's ceremonies.
func (r *changer) checkMemberSinks() error {
	for _, m := range r.status.Members {
		noSink := m.Settings != nil && !m.Settings.RequiredSink
		if r.status.RequireAudit && noSink && !r.isLeaving(m.ID) {
			return session.NewBlocked(session.GuardObstacle, hints.For(cause.SinkMissing),
				fmt.Errorf("the policy requires auditing, but member %s has no required audit sink", m.Name))
		}
	}
	return nil
}
