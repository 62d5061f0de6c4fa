package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// stepApprover approves what the verbs open for one step of the author's plan: through the gate, and only so.
type stepApprover struct {
	run *planRun
	at  *planned
}

// verbsFor returns the verbs whose approver is a step.
func (r *planRun) verbsFor(at *planned) *verbs {
	return &verbs{session: r.session, approver: stepApprover{r, at}}
}

func (a stepApprover) refreshPins(ctx context.Context) error {
	return a.run.gate.refreshPins(ctx, a.at)
}

// forewarn shows nothing, since the review of the plan has these warnings.
func (stepApprover) forewarn(func() []string) {}

// confirm asks the person, unless the review of the step has answered the question.
func (a stepApprover) confirm(ctx context.Context, topic Topic, text string) error {
	if slices.Contains(a.at.answers, topic) {
		return nil
	}
	return a.run.ask(ctx, topic, text)
}

func (a stepApprover) mayAttach(reason string) bool { return a.at.plan.stepNamedBy(reason) == a.at }

// acceptsLifetime accepts any, since the lifetime shrinks towards the plan's deadline. The gate checks the expiry.
func (stepApprover) acceptsLifetime(_, _ time.Duration) bool { return true }

// examine leaves the members and the expiry to the gate, which compares both with the plan.
func (stepApprover) examine(context.Context, *fsm.Open, time.Duration) error { return nil }

func (a stepApprover) approve(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	if a.run.postpone(a.at, c) {
		return c, nil
	}
	return a.run.approve(ctx, c, a.at)
}

// sendGuarded does not wait for approvals: it returns the node's refusal, which names the ceremony. The gate compares
// the permit with the step.
func (a stepApprover) sendGuarded(
	ctx context.Context, send func(context.Context) error, _ func(*fsm.Permit) bool,
) error {
	r, sendErr := a.run, send(ctx)
	apiErr, ok := errors.AsType[*api.Error](sendErr)
	if ok && apiErr.Code == api.CodeNotAllowed && r.wasDenied(ctx, a.at) {
		// The node advises to give another reason, but the plan has fixed that.
		const hint = "to ask again, make a new plan: nodectl plan cancel %.16s, and then the same command"
		return hints.With(fmt.Sprintf(hint, r.plan.id), sendErr)
	} else if !ok || apiErr.Pending == nil {
		return sendErr
	}
	c, err := r.client.CeremonyShow(ctx, api.CeremonyQuery{ID: apiErr.Pending.Ceremony})
	if err == nil && c.Reason != a.at.ceremonyTerms().Reason {
		err = hints.With("approve or deny it with nodectl ceremony, and give the same command again",
			fmt.Errorf("ceremony %.32s already asks for the same change outside this plan", api.OneLine(c.ID)))
	} else if err == nil && !r.hasSigned(c) {
		_, err = r.verbsFor(a.at).approveOwn(ctx, c)
	}
	return cmp.Or(err, sendErr)
}

// wasDenied reports whether a ceremony of a step was denied. That only chooses a hint, so an error counts as no.
func (r *planRun) wasDenied(ctx context.Context, at *planned) bool {
	list, _ := r.client.CeremonyList(ctx, api.CeremonyListQuery{Limit: api.MaxPage})
	return slices.ContainsFunc(list.Ceremonies, func(c api.Ceremony) bool {
		return fsm.Outcome(c.Outcome) == fsm.OutcomeDenied && r.plan.stepNamedBy(c.Reason) == at
	})
}
