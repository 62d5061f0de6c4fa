package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// stepApprover is the [verbs.Approver] with which a plan's author executes one step.
//
// A verb here is an operator action from package verbs, such as a reshare. It opens a ceremony and passes it to an
// Approver. The author has already reviewed the plan, so stepApprover leaves the decision to the run's gate, which
// signs a ceremony only if it matches the step.
type stepApprover struct {
	run  *Run
	step *plan.Step
}

// verbsFor returns verbs that use a [stepApprover] for step.
func (r *Run) verbsFor(step *plan.Step) *verbs.Verbs {
	return &verbs.Verbs{Session: r.Session, Approver: stepApprover{r, step}}
}

// termsFor returns the terms of the step's ceremony in the form that the cluster accepts.
func (r *Run) termsFor(step *plan.Step) api.CeremonyTerms {
	terms := step.CeremonyTerms()
	if !r.hasPlainReasons {
		terms.PlanStep = api.StepRef{} // the marker in the reason identifies the step
	}
	return terms
}

// updateRequestFormat sets r.hasPlainReasons before a step that sends ceremony terms. Operators can upgrade the cluster
// while a plan runs, so it queries the command version until that has happened.
func (r *Run) updateRequestFormat(ctx context.Context, step *plan.Step) error {
	if r.hasPlainReasons || step.Ceremony == 0 || step.Ceremony == fsm.CeremonyPermit {
		return nil
	}
	status, err := r.Client.ClusterStatus(r.WithTrace(ctx))
	r.hasPlainReasons = err == nil && status.CommandVersion >= fsm.PlainReasonSince
	return err
}

// RefreshPins updates the pinned members, the locally verified list with which a ceremony is compared.
func (a stepApprover) RefreshPins(ctx context.Context) error {
	return a.run.Gate.RefreshMembersForStep(ctx, a.step)
}

// WarnIfUnseen does nothing, because the plan's review already includes these warnings.
func (stepApprover) WarnIfUnseen(func() []string) {}

// MayReuseCeremony reports whether an open ceremony with the given reason may be an earlier attempt at this step.
func (a stepApprover) MayReuseCeremony(reason string) bool {
	return reason == a.step.CeremonyTerms().Reason
}

// AcceptsLifetime accepts any lifetime, because the lifetime shrinks as the plan's deadline approaches. The gate checks
// the expiry.
func (stepApprover) AcceptsLifetime(_, _ time.Duration) bool { return true }

// CheckMembersAndExpiry leaves the members and the expiry to the gate, which compares both with the plan.
func (stepApprover) CheckMembersAndExpiry(context.Context, *fsm.CeremonyRequest, time.Duration) error {
	return nil
}

// Approve signs the author's approval of c. If the step is part of a batch whose other approvers wait for the author,
// it only queues c for [Run.signPostponed], and returns c unchanged.
func (a stepApprover) Approve(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	if a.run.tryPostpone(a.step, c) {
		return c, nil
	}
	return a.run.approve(ctx, c, a.step)
}

// SendGuarded calls send, which requests a change. Under dual control, the node may instead open a ceremony for the
// operators to approve the change, and return an error whose Pending field identifies that ceremony. SendGuarded then
// adds the author's approval, and returns the node's error without waiting for the other operators.
//
// The last parameter checks the ceremony's permit, which describes the change. It is unused because the gate compares
// the permit with the step.
func (a stepApprover) SendGuarded(
	ctx context.Context, send func(context.Context) error, _ func(*fsm.Permit) bool,
) error {
	r := a.run
	sendErr := send(ctx)
	apiErr, ok := errors.AsType[*api.Error](sendErr)
	if ok && apiErr.Code == api.CodeNotAllowed && r.wasDenied(ctx, a.step) {
		// The node's hint suggests retrying with another reason, but the plan determines the reason.
		return cause.StepDenied.Wrap(sendErr, r.plan.ID)
	} else if !ok || apiErr.Pending == nil {
		return sendErr // the request succeeded or failed without a ceremony
	}

	// The request requires approvals.
	c, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: apiErr.Pending.Ceremony})
	if err != nil {
		return err
	} else if c.Reason != a.step.CeremonyTerms().Reason {
		id := api.OneLine(c.ID)
		return cause.StepOpenedElsewhere.Wrap(
			fmt.Errorf("ceremony %.32s already requests the same change outside this plan", id), id)
	}
	if !r.hasSigned(c) {
		_, err = r.verbsFor(a.step).ApproveOpened(ctx, c)
	}
	return cmp.Or(err, sendErr)
}

// wasDenied reports whether a ceremony of the step was denied. It returns false if the query fails, which is harmless
// because the result only selects a hint.
func (r *Run) wasDenied(ctx context.Context, step *plan.Step) bool {
	list, _ := r.Client.CeremonyList(ctx, api.CeremonyListQuery{Limit: api.MaxPage})
	return slices.ContainsFunc(list.Ceremonies, func(c api.Ceremony) bool {
		return fsm.Outcome(c.Outcome) == fsm.OutcomeDenied && r.plan.StepForListed(c) == step
	})
}
