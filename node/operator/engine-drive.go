package operator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// maxOpenSteps is how many ceremonies a plan has open at a time. It leaves room for other work.
const maxOpenSteps = fsm.MaxOpenCeremonies / 2

// begunStep is a step whose ceremony has not ended.
type begunStep struct {
	*planned
	id     string
	permit bool // the ceremony only permits the step, which must be sent again
}

// drive carries the steps out, one group after the other.
func (r *planRun) drive(ctx context.Context) error {
	for steps := r.plan.steps; r.next < len(steps); {
		end := r.next + 1
		for end < len(steps) && steps[end].first == steps[r.next].first {
			end++
		}
		if _, ok := steps[r.next].step.(dependentStep); ok {
			r.noteOvertaken(ctx)
		}
		if at, err := r.driveGroup(ctx, steps[r.next:end]); err != nil {
			return resumable(fmt.Errorf("%s: %w", at, err))
		}
		confirmed, err := r.poll(ctx, stallTime, func() (bool, error) {
			err := r.advance(ctx, end)
			if r.next < end {
				r.report("waiting for the members to confirm " + steps[r.next].String())
			}
			return r.next == end, err
		})
		if err != nil {
			return resumable(err)
		} else if !confirmed {
			return resumable(fmt.Errorf("%s was carried out, but after %s no majority of the members shows its result",
				steps[r.next], words.Duration(stallTime)))
		}
	}
	return nil
}

// driveGroup carries out those of some independent steps that are not done. With an error it returns the step.
func (r *planRun) driveGroup(ctx context.Context, group []*planned) (*planned, error) {
	var due []*planned
	for _, at := range group {
		_, err := r.poll(ctx, 0, func() (bool, error) {
			done, err := r.hasState(ctx, at, true)
			if err != nil {
				r.forget()
			} else if !done {
				due = append(due, at)
			}
			return true, err
		})
		if err != nil {
			return at, err
		}
	}
	for r.due = due; len(r.due) > 0; {
		if at, err := r.driveBatch(ctx); err != nil {
			return at, err
		}
	}
	return nil, nil
}

// driveBatch begins due steps until maxOpenSteps of them have a ceremony, and completes those.
func (r *planRun) driveBatch(ctx context.Context) (*planned, error) {
	var open []begunStep
	r.postponed = map[*planned]api.Ceremony{}
	for ; len(r.due) > 0 && len(open) < maxOpenSteps; r.due = r.due[1:] {
		begun, err := r.resume(ctx, r.due[0])
		if err == nil && begun.id == "" {
			begun, err = r.begin(ctx, r.due[0])
		}
		if err != nil {
			return r.due[0], err
		} else if begun.id != "" {
			open = append(open, begun)
		}
	}
	if at, err := r.signPostponed(ctx, open); err != nil {
		return at, err
	}
	for _, begun := range open {
		if err := r.complete(ctx, begun); err != nil {
			return begun.planned, err
		}
	}
	return nil, nil
}

// resume returns the ceremony that an earlier call has signed for a step, if the nodes carry it out or have done so.
// The verb of the step finds all other ceremonies again by itself.
func (r *planRun) resume(ctx context.Context, at *planned) (none begunStep, _ error) {
	signed, err := r.signedFor(at)
	if err != nil || signed.Ceremony == "" || at.ceremony == fsm.CeremonyChange {
		return none, err
	}
	c, err := r.client.CeremonyShow(ctx, api.CeremonyQuery{ID: signed.Ceremony})
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return none, nil
	}
	// A step that is not done long after its ceremony has lost its result, unless that waits for a proof.
	recent := c.EndedAt == nil || time.Since(*c.EndedAt) < stallTime || c.Outcome == string(fsm.OutcomeUnproven)
	if err != nil || c.State == api.CeremonyFailed || c.State == api.CeremonyOpen && !r.hasSigned(c) || !recent {
		return none, err
	}
	return begunStep{planned: at, id: c.ID}, nil
}

// begin calls the do of a step until that no longer waits.
func (r *planRun) begin(ctx context.Context, at *planned) (begun begunStep, err error) {
	r.report(at.String())
	again := false
	_, err = r.poll(ctx, 0, func() (bool, error) {
		if err := r.attendIfValid(ctx, at); err != nil {
			return false, err
		}
		if again { // a request without an answer may have had its effect
			r.forget()
			if done, err := r.hasState(ctx, at, true); done || err != nil {
				return done, err
			}
		}
		again = true
		c, err := r.perform(ctx, at)
		if waits, ok := errors.AsType[stepWaits](err); ok {
			r.report(fmt.Sprintf("%s: %s", at, waits))
			return false, nil
		} else if apiErr, ok := errors.AsType[*api.Error](err); ok && apiErr.Pending != nil {
			begun = begunStep{planned: at, id: apiErr.Pending.Ceremony, permit: true}
			return true, nil
		} else if err == nil || errors.Is(err, ErrUnchanged) {
			begun, r.performed[at.index] = begunStep{planned: at, id: c.ID}, true
			return true, nil
		}
		return false, err
	})
	return begun, err
}

func (r *planRun) attendIfValid(ctx context.Context, at *planned) error {
	if err := r.checkValid(ctx); err != nil {
		return err
	}
	return r.attend(ctx, at)
}

func (r *planRun) perform(ctx context.Context, at *planned) (api.Ceremony, error) {
	defer r.muteVerbs()()
	terms := at.ceremonyTerms()
	approval := client.Approval{Reason: terms.Reason, Expires: time.Duration(terms.ExpiresSeconds) * time.Second}
	return r.plan.runners[at.index].do(client.WithApproval(ctx, approval), r, at)
}

// complete waits for the ceremony of a step, and then makes the change that it permits.
func (r *planRun) complete(ctx context.Context, begun begunStep) error {
	c, err := r.awaitCeremony(ctx, begun)
	switch {
	case err != nil:
		return err
	case begun.permit && c.State != api.CeremonyFailed:
		next, err := r.begin(ctx, begun.planned)
		if err == nil && next.id != "" {
			err = fmt.Errorf("ceremony %s is approved, but the node asks for the approval of %.32q", c.ID, next.id)
		}
		return err
	case c.Outcome == string(fsm.OutcomeUnproven):
		err = r.awaitProof(ctx, begun.planned)
	case begun.group != "": // such steps fill no device, so there are no reports to wait for
		_, err = r.verbsFor(begun.planned).WaitFor(ctx, c, api.CeremonyDone)
	default:
		_, err = r.verbsFor(begun.planned).Wait(ctx, c)
	}
	return err
}

// awaitProof waits until people have proven the shares that a step has dealt.
func (r *planRun) awaitProof(ctx context.Context, at *planned) error {
	_, err := r.poll(ctx, 0, func() (bool, error) {
		r.report(at.String() + ": the new shares wait for their proof: plug a scratch device into each holder in " +
			"turn, and run nodectl dkek drill --node NODE")
		if err := r.checkValid(ctx); err != nil {
			return false, err
		}
		now, err := r.client.DKEKStatus(ctx)
		return now.Unproven == 0, err
	})
	return err
}

func (r *planRun) awaitCeremony(ctx context.Context, begun begunStep) (c api.Ceremony, err error) {
	_, err = r.poll(ctx, 0, func() (bool, error) {
		next, err := r.client.CeremonyShow(ctx, api.CeremonyQuery{ID: begun.id, After: c.Revision, WaitSeconds: 1})
		if err != nil {
			return false, err
		}
		if c = next; hasEnded(c) || begun.permit && c.State == api.CeremonyApproved {
			return true, nil
		}
		text := fmt.Sprintf("%s: %s", begun.planned, stepOf(c))
		if c.State == api.CeremonyOpen {
			text += fmt.Sprintf("; approvers run nodectl plan approve %.16s; %s",
				r.plan.id, r.notApprovedBy(awaited(begun.planned, c)))
		}
		r.report(text)
		return false, r.attendIfValid(ctx, begun.planned)
	})
	return c, err
}

// muteVerbs hides what verbs say about their own progress, since the plan reports its own.
func (r *planRun) muteVerbs() (unmute func()) {
	return r.mute(func(kind EventKind, _ string) bool { return kind == EventInfo })
}
