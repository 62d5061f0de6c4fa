package engine

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file executes a plan, a signed list of steps, for its author. It starts each step, waits for the step's ceremony
// (in which the cluster collects approvals and then acts), and confirms that a majority of the members shows the
// result. A local journal records the progress, so that an interrupted run can be resumed.
//
// Consecutive steps that may run in any order form a group, whose ceremonies are opened in batches. Each step has a
// [runner], which calls a verb: an operator action from package verbs, such as a reshare.
//
// Under dual control, some ordinary requests need the approval of several operators. A node responds to such a request
// by opening a permit: a ceremony that only authorises the request, which must be sent again after the approval.

// stallTimeout is how long a plan waits for the nodes' background work while it shows no progress.
const stallTimeout = 2 * time.Minute

// maxOpenSteps limits how many ceremonies a plan has open at a time, which leaves capacity for unrelated ceremonies.
const maxOpenSteps = fsm.MaxOpenCeremonies / 2

// maxBatchSteps limits the steps in a batch, including those without a ceremony. Progress is recorded after each batch.
const maxBatchSteps = 64

// startedStep is a step that the author has started, with the ceremony that it waits for.
type startedStep struct {
	*plan.Step
	ceremonyID string // empty if there is no ceremony to wait for
	isPermit   bool   // the ceremony only permits the step's request, which must then be sent again
}

// drive executes the remaining steps, one group at a time. It confirms a group's results before it starts the next.
func (r *Run) drive(ctx context.Context) error {
	for steps := r.plan.Steps; r.nextStep < len(steps); {
		end := r.nextStep + 1
		for end < len(steps) && steps[end].GroupStart == steps[r.nextStep].GroupStart {
			end++
		}
		if _, ok := steps[r.nextStep].Terms.(plan.FeasibilityChecker); ok {
			// Check whether a change in the cluster has made the plan impossible. If so, the error is stored in r.plan,
			// and CheckPlanStillValid returns it before a step starts.
			r.detectInfeasible(ctx)
		}
		if step, err := r.driveGroup(ctx, steps[r.nextStep:end]); err != nil {
			r.recordPartialGroup(ctx, end)
			return withResumeHint(fmt.Errorf("%s: %w", step, err))
		}
		confirmed, err := r.Poll(ctx, stallTimeout, func() (bool, error) {
			err := r.advance(ctx, end)
			if r.nextStep < end {
				r.reportProgress("waiting for the members to confirm " + steps[r.nextStep].String())
			}
			return r.nextStep == end, err
		})
		if err != nil {
			return withResumeHint(err)
		} else if !confirmed {
			return withResumeHint(fmt.Errorf(
				"%s was carried out, but a majority of the members did not confirm its result within %s",
				steps[r.nextStep], words.Duration(stallTimeout)))
		}
	}
	return nil
}

// partialGroupTimeout limits how long an interrupted plan spends on finding out which steps it has completed.
const partialGroupTimeout = 2 * time.Second

// recordPartialGroup records the completed steps of a group that has stopped before the step end, even if ctx is done.
func (r *Run) recordPartialGroup(ctx context.Context, end int) {
	if end-r.nextStep < 2 {
		return // a single step that failed is not complete
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), partialGroupTimeout)
	defer cancel()
	_ = r.advance(ctx, end) // the caller reports the original error, and the progress as a lower bound
}

// driveGroup executes the steps of a group that are not done yet. On error, it also returns the step that failed.
func (r *Run) driveGroup(ctx context.Context, group []*plan.Step) (*plan.Step, error) {
	var due []*plan.Step
	for _, step := range group {
		_, err := r.Poll(ctx, noTimeout, func() (bool, error) {
			done, err := r.hasState(ctx, step, stepDone)
			if err != nil {
				r.invalidateViews() // discard the members' cached responses before the retry
			} else if !done {
				due = append(due, step)
			}
			return true, err // Poll is used only to retry transient errors
		})
		if err != nil {
			return step, err
		}
	}
	for r.unstarted = due; len(r.unstarted) > 0; { // driveBatch removes the steps that it starts
		if step, err := r.driveBatch(ctx); err != nil {
			return step, err
		}
		if len(r.unstarted) > 0 {
			// Record the progress, or an interrupted plan would appear to have changed nothing. An error can be
			// ignored, because drive confirms the remaining steps at the end of the group.
			_ = r.advance(ctx, r.unstarted[0].Index)
		}
	}
	return nil, nil
}

// driveBatch starts up to maxBatchSteps steps from r.unstarted, until maxOpenSteps of them have a ceremony, and then
// completes them. On error, it also returns the step that failed.
func (r *Run) driveBatch(ctx context.Context) (*plan.Step, error) {
	var open []startedStep
	// A verb normally signs its ceremony as soon as it has opened it. While r.postponed is not nil, the ceremony can be
	// collected there instead, and signPostponed then signs the whole batch.
	r.postponed = map[*plan.Step]api.Ceremony{}
	later := max(0, len(r.unstarted)-maxBatchSteps) // the number of steps that must be left for later batches
	for ; len(r.unstarted) > later && len(open) < maxOpenSteps; r.unstarted = r.unstarted[1:] {
		started, err := r.resumeStep(ctx, r.unstarted[0])
		if err == nil && started.ceremonyID == "" {
			started, err = r.startStep(ctx, r.unstarted[0])
		}
		if err != nil {
			return r.unstarted[0], err
		} else if started.ceremonyID != "" {
			open = append(open, started)
		}
	}
	if step, err := r.signPostponed(ctx, open); err != nil {
		return step, err
	}
	for _, started := range open {
		if err := r.completeStep(ctx, started); err != nil {
			return started.Step, err
		}
	}
	return nil, nil
}

// resumeStep returns the step with the ceremony that an earlier run signed for it, if that ceremony is still in
// progress, has recently succeeded or awaits a proof. Otherwise it returns the zero value and the step must be started
// again. The step's verb then finds any other reusable ceremony itself.
func (r *Run) resumeStep(ctx context.Context, step *plan.Step) (none startedStep, _ error) {
	signed, err := r.readSignedStep(step)
	if err != nil || signed.Ceremony == "" || step.Ceremony == fsm.CeremonyPermit { // a permit's request is resent
		return none, err
	}
	c, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: signed.Ceremony})
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return none, nil
	} else if err != nil {
		return none, err
	}

	// The caller found that the step is not done. Its result can still appear if the ceremony is running, has only just
	// ended, or has dealt shares that are not proven yet (see awaitProof). In any other case the result was lost.
	resultExpected := c.EndedAt == nil || time.Since(*c.EndedAt) < stallTimeout ||
		c.Outcome == string(fsm.OutcomeUnproven)
	unsigned := c.State == api.CeremonyOpen && !r.hasSigned(c)
	if c.State == api.CeremonyFailed || unsigned || !resultExpected {
		return none, nil
	}
	return startedStep{Step: step, ceremonyID: c.ID}, nil
}

// startStep starts a step. It retries after transient errors, and as long as the runner returns a [plan.WaitingError].
func (r *Run) startStep(ctx context.Context, step *plan.Step) (started startedStep, err error) {
	r.reportProgress(step.String())
	tried := false
	_, err = r.Poll(ctx, noTimeout, func() (bool, error) {
		if err := r.participateIfValid(ctx, step); err != nil {
			return false, err
		}
		if tried { // the previous attempt may have taken effect even if its response was lost
			r.invalidateViews()
			if done, err := r.hasState(ctx, step, stepDone); done || err != nil {
				return done, err
			}
		}
		tried = true
		c, err := r.perform(ctx, step)
		if waitErr, ok := errors.AsType[plan.WaitingError](err); ok {
			r.reportProgress(fmt.Sprintf("%s: %s", step, waitErr))
			return false, nil
		} else if apiErr, ok := errors.AsType[*api.Error](err); ok && apiErr.Pending != nil {
			// Dual control has opened a ceremony instead of executing the request.
			started = startedStep{Step: step, ceremonyID: apiErr.Pending.Ceremony, isPermit: true}
			return true, nil
		} else if err == nil || errors.Is(err, session.ErrUnchanged) {
			started = startedStep{Step: step, ceremonyID: c.ID}
			r.performed[step.Index] = true
			return true, nil
		}
		return false, err
	})
	return started, err
}

// participateIfValid checks that the plan may continue, and then does the author's local work for the step, such as
// collecting escrow files.
func (r *Run) participateIfValid(ctx context.Context, step *plan.Step) error {
	if err := r.CheckPlanStillValid(ctx); err != nil {
		return err
	}
	return r.participate(ctx, step)
}

// perform calls the do method of the step's runner once. The context carries the reason and the lifetime for the
// permit, in case the request opens one.
func (r *Run) perform(ctx context.Context, step *plan.Step) (api.Ceremony, error) {
	if err := r.updateRequestFormat(ctx, step); err != nil {
		return api.Ceremony{}, err
	}
	defer r.muteVerbs()()
	terms := step.CeremonyTerms()
	approval := client.Approval{Reason: terms.Reason, Expires: time.Duration(terms.ExpiresSeconds) * time.Second}
	return r.plan.runners[step.Index].do(client.WithApproval(ctx, approval), r, step)
}

// completeStep waits for a step's ceremony and its result. If the ceremony is a permit, completeStep sends the step's
// request again once the permit is approved.
func (r *Run) completeStep(ctx context.Context, started startedStep) error {
	c, err := r.awaitCeremony(ctx, started)
	switch {
	case err != nil:
		return err
	case started.isPermit && c.State != api.CeremonyFailed:
		next, err := r.startStep(ctx, started.Step)
		if err == nil && next.ceremonyID != "" {
			err = fmt.Errorf("the step was not carried out: ceremony %s is approved, "+
				"but the node now requires approval of ceremony %.32q",
				c.ID, next.ceremonyID)
		}
		return err
	case c.Outcome == string(fsm.OutcomeUnproven):
		err = r.awaitProof(ctx, started.Step)
	case started.Group != "":
		// The ceremony has ended, so WaitFor only turns a failure into an error. Wait also waits for the nodes to
		// report their devices, which is unnecessary here because no step in a group provisions a device.
		_, err = r.verbsFor(started.Step).WaitFor(ctx, c, api.CeremonyDone)
	default:
		_, err = r.verbsFor(started.Step).Wait(ctx, c)
	}
	if readsDKEKFromFiles := plan.StepSource(started.Step) != nil; readsDKEKFromFiles && c.State == api.CeremonyFailed {
		return hints.Wrap("run the same command again, and use the files and --with names that it prints", err)
	}
	if c.Outcome == string(fsm.OutcomeDenied) && addsSuccessorFirst(started.Step) {
		return hints.Wrap("if the leaving operator denied it, run the command without --rules, or with --stolen, "+
			"so that one ceremony removes them and adds the successor", err)
	}
	return err
}

// awaitProof waits until the shares that a step has dealt are proven, that is, shown to yield the DKEK in a device.
// A reshare ends without that proof if a holder has no device for it. People must then supply the proof with a drill.
func (r *Run) awaitProof(ctx context.Context, step *plan.Step) error {
	_, err := r.Poll(ctx, noTimeout, func() (bool, error) {
		if err := r.CheckPlanStillValid(ctx); err != nil {
			return false, err
		}
		status, err := r.Client.DKEKStatus(ctx)
		if status.Unproven != 0 {
			r.reportProgress(step.String() + ": waiting for the new DKEK shares to be tested: " +
				safety.DrillAdvice(status))
		}
		return status.Unproven == 0, err // Unproven is the epoch of the sharing that awaits its proof
	})
	return err
}

// awaitCeremony waits until the step's ceremony has ended or, if it is a permit, has been approved.
func (r *Run) awaitCeremony(ctx context.Context, started startedStep) (c api.Ceremony, err error) {
	_, err = r.Poll(ctx, noTimeout, func() (bool, error) {
		next, err := r.Client.CeremonyShow(ctx,
			api.CeremonyQuery{ID: started.ceremonyID, After: c.Revision, WaitSeconds: 1})
		if err != nil {
			return false, err
		}
		c = next
		if wire.HasEnded(c) || (started.isPermit && c.State == api.CeremonyApproved) {
			return true, nil
		}
		if safety.UsesDKEK(started.Ceremony) {
			if err := r.verbsFor(started.Step).SupplyIfNeeded(ctx, &c); err != nil {
				return false, err
			}
		}
		text := fmt.Sprintf("%s: %s", started.Step, verbs.ProgressText(c))
		if c.State == api.CeremonyOpen {
			text += fmt.Sprintf("; approvers %s; %s",
				r.howToApprove(), r.notApprovedMessage(missingApprovers(started.Step, c)))
		}
		r.reportProgress(text)
		return false, r.participateIfValid(ctx, started.Step)
	})
	return c, err
}

// muteVerbs suppresses the informational messages of verbs, because the plan reports its own progress.
func (r *Run) muteVerbs() (unmute func()) {
	return r.Mute(func(kind session.EventKind, _ api.Cause) bool { return kind == session.EventInfo })
}
