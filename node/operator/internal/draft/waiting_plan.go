package draft

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// preferWaitingPlan returns another operator's running plan if it makes the same changes as own, the plan that the
// caller is about to start or resume. Without this, two operators who run the same command would each wait for the
// other to approve a different plan.
//
// If there is no such plan, it returns own, with a hook that repeats the search just before the caller signs. If own
// has a rekey that the caller cannot run, it returns r.joinOnlyErr instead.
func (r *changer) preferWaitingPlan(ctx context.Context, own *engine.ReviewedPlan) (*engine.ReviewedPlan, error) {
	if len(own.Steps) == 0 || !own.Mine { // there is nothing to do, or own is already another operator's plan
		return own, nil
	}
	switch waiting, err := r.findWaitingPlan(ctx, own); {
	case err != nil:
		return nil, err
	case waiting != nil:
		r.Notef("%s has already started this change: joining plan %.16s", waiting.Author, waiting.ID)
		r.AddForecast(ctx, waiting) // adds the plan's expected effects to the review that the caller reads
		return waiting, nil
	}
	if r.joinOnlyErr != nil {
		return nil, r.joinOnlyErr
	}
	// Another operator can also start while the caller reads the review.
	own.BeforeApproval = func(ctx context.Context) error {
		waiting, err := r.findWaitingPlan(ctx, own)
		if waiting == nil {
			return err
		}
		return session.NewBlocked(session.GuardOrder, hints.For(cause.SamePlanStarted, waiting.ID),
			fmt.Errorf("%s has started the same change in the meantime", waiting.Author))
	}
	return own, nil
}

// findWaitingPlan returns another operator's running plan that makes the same changes as own, or nil.
//
// The caller may approve the result without reading it, as with --yes, so the plan must meet two conditions:
//
//   - It expires no later than own would if it were created now, allowing for clock skew.
//   - Its remaining changes are identical to those of own.
//
// A plan that merely has the same intention (the string that identifies the command) only causes a warning, because an
// author can combine any intention with any steps.
func (r *changer) findWaitingPlan(ctx context.Context, own *engine.ReviewedPlan) (*engine.ReviewedPlan, error) {
	plans, err := r.ListPlans(ctx)
	if err != nil {
		return nil, err
	}
	latestDeadline := time.Now().Add(own.Doc.Deadline.Sub(own.Doc.Created))
	for _, p := range slices.Backward(plans) { // oldest first, so that all operators choose the same plan
		expiresInTime := p.Doc.Deadline.Sub(latestDeadline) <= r.ClockSkew
		switch {
		case p.Mine || p.State != api.PlanRunning || p.Refusal != nil: // not a plan that the caller can join
		case expiresInTime && reflect.DeepEqual(r.remainingChanges(p), r.remainingChanges(own)):
			return p, nil
		case p.Doc.Intention == own.Doc.Intention:
			r.Warnf("%s is already running a plan for this change, but its steps, reason or expiry differ; %s",
				p.Author, hints.For(cause.SimilarPlanRunning, p.ID))
		}
	}
	return nil, nil
}

// remainingChanges returns the parts of p's document that determine what an approval authorises. Besides the members
// and steps, these are:
//
//   - The reason, and the devices that are declared not to be lost.
//   - The epoch and KCV of the sharing from which the plan starts. A reshare step counts as done only once the
//     cluster has a higher epoch.
//
// Members that have already been removed are omitted, as are the steps that remove them. A plan's author removes a
// stolen member without waiting for approvals. An operator who then runs the same command drafts a plan without that
// member, and the two plans must still compare equal.
func (r *changer) remainingChanges(p *engine.ReviewedPlan) plandoc.Document {
	changes := plandoc.Document{Epoch: p.Doc.Epoch, KCV: p.Doc.KCV, Reason: p.Doc.Reason, NotLost: p.Doc.NotLost}
	for _, m := range p.Doc.Members {
		if !m.Leaves || wire.IsMember(r.status, m.ID) {
			changes.Members = append(changes.Members, m)
		}
	}
	for i, step := range p.Steps {
		if removal, ok := step.Terms.(*plan.Remove); !ok || wire.IsMember(r.status, removal.Node) {
			changes.Steps = append(changes.Steps, p.Doc.Steps[i])
		}
	}
	return changes
}
