package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// memberView keeps the answers of one member for a moment, so that many steps share one request.
type memberView struct {
	*Run
	cachedStatus  *api.Status
	cachedPolicy  *api.Policy
	cachedClients *map[string]*api.Client // by fingerprint
	cachedKeys    keyResults

	cachedCeremonies *api.Ceremonies
}

// cached returns the result of read, which it calls only if known, a field of the view, is still nil.
func cached[T any](ctx context.Context, v *memberView, field **T, read func(context.Context) (T, error)) (T, error) {
	if *field != nil {
		return **field, nil
	}
	start := time.Now()
	result, err := read(ctx)
	if err == nil {
		*field = &result
		v.viewsExpire = v.viewsExpire.Add(10 * time.Since(start)) // long listings take at most a tenth of the time
	}
	return result, err
}

func (v *memberView) status(ctx context.Context) (api.Status, error) {
	return cached(ctx, v, &v.cachedStatus, v.Client.ClusterStatus)
}

// invalidateViews discards the answers of all members.
func (r *Run) invalidateViews() {
	r.views, r.viewsExpire = map[string]*memberView{}, time.Now().Add(time.Second)
}

const anyMember = "" // names the view of whichever member the client chooses

func (r *Run) viewOf(member string) *memberView {
	if r.views[member] == nil {
		r.views[member] = &memberView{Run: r, cachedKeys: keyResults{}}
	}
	return r.views[member]
}

// remainingMembers returns the pinned members that stay in a plan. While there are none, it returns all pinned members.
func (e *Engine) remainingMembers(p *ReviewedPlan) []api.Endpoint {
	staying := slices.DeleteFunc(slices.Clone(e.Trust.Members()), func(pinned api.Endpoint) bool {
		m, err := p.Member(pinned.ID)
		return err != nil || m.Leaves || m.Fingerprint != pinned.Fingerprint
	})
	if len(staying) == 0 {
		return slices.Clone(e.Trust.Members())
	}
	return staying
}

// majorityOfViews reports whether more than half of the members that stay confirm something. It returns an error if
// that depends on members that gave no answer. Those are asked last from then on.
func (r *Run) majorityOfViews(
	ctx context.Context, confirms func(context.Context, *memberView) (bool, error),
) (_ bool, firstErr error) {
	members := r.remainingMembers(r.plan)
	slices.SortStableFunc(members, func(a, b api.Endpoint) int { return r.failures[a.ID] - r.failures[b.ID] })
	yes, no, needed := 0, 0, len(members)/2+1
	for _, m := range members {
		if ok, err := confirms(client.WithMember(ctx, m), r.viewOf(m.ID)); err != nil {
			r.failures[m.ID]++
			firstErr = cmp.Or(firstErr, fmt.Errorf("member %s: %w", m.Name, err))
		} else if ok {
			yes++
		} else {
			no++
		}
		if yes >= needed || no > len(members)-needed { // the other answers cannot change the result
			return yes >= needed, nil
		}
	}
	return false, firstErr
}

type stepState bool

const stepDone, stepNotDone stepState = true, false

// hasState reports whether a step is confirmed to be in a state. Without a majority for either, it is in neither.
func (r *Run) hasState(ctx context.Context, step *plan.Step, want stepState) (bool, error) {
	confirms := func(ctx context.Context, v *memberView) (bool, error) {
		done, err := r.plan.runners[step.Index].done(ctx, v, step)
		return stepState(done) == want, err
	}
	if assumed, ok := r.assumedState(step); ok {
		return assumed == want, nil
	}
	if step.Evidence != plan.ByMajority { // a file of the author, or the start of a cluster
		return confirms(ctx, r.viewOf(anyMember))
	}
	return r.majorityOfViews(ctx, confirms)
}

// assumedState reports whether the caller skips the check of a step's result, and which state it then assumes.
func (r *Run) assumedState(step *plan.Step) (_ stepState, skipsCheck bool) {
	switch {
	case step.Evidence != plan.ByAuthor:
		// An approver who is no operator checks only their own steps. The operators who sign too check the order.
		skipsCheck = !r.isOperator && !slices.Contains(step.Approvers, r.own)
		return stepDone, skipsCheck
	case r.isAuthor():
		skipsCheck = r.performed[step.Index]
		return stepDone, skipsCheck
	case step.Index == len(r.plan.Steps)-1: // no ceremony follows, so only the author's report can tell
		return stepState(r.authorHasFinished(step)), true
	}
	return stepDone, true // the author signs the next ceremony only after this step
}

// advance reads the state again, and moves past the steps before end that are done. It records them despite an error.
func (r *Run) advance(ctx context.Context, end int) (err error) {
	r.invalidateViews()
	start := r.next
	for ; r.next < end; r.next++ {
		step, done := r.plan.Steps[r.next], false
		if done, err = r.hasState(ctx, step, stepDone); err == nil {
			err = r.participate(ctx, step)
		}
		if err != nil || !done {
			break
		}
	}
	if r.next == start {
		return err
	}
	r.reportProgress("")
	writeErr := journal.Write(r.journal, journal.RecordDone, r.next)
	return cmp.Or(writeErr, err)
}

func (r *Run) participate(ctx context.Context, step *plan.Step) error {
	if s, ok := r.plan.runners[step.Index].(participatoryRunner); ok && r.isOperator {
		return s.participate(ctx, r, step)
	}
	return r.promptForFiles(ctx, step)
}

const noTimeout time.Duration = 0

// Poll calls try at growing intervals until it returns true, and returns false after limit, unless that is noTimeout.
// It tolerates transient errors for verbs.FollowTimeout.
func (r *Run) Poll(ctx context.Context, timeout time.Duration, try func() (bool, error)) (bool, error) {
	start, lastSuccess := time.Now(), time.Now()
	for pause := 5 * time.Millisecond; ; pause = min(pause*3/2, time.Second) {
		switch ok, err := try(); {
		case err == nil && (ok || timeout > 0 && time.Since(start) > timeout):
			return ok, nil
		case err == nil:
			lastSuccess = time.Now()
		case !retry.IsTransient(err) || time.Since(lastSuccess) > verbs.FollowTimeout:
			return false, err
		default:
			r.reportProgress("trying again: " + err.Error())
		}
		if err := retry.Sleep(ctx, pause); err != nil {
			return false, err
		}
	}
}

// MajorityConfirms is majorityOfViews without cached answers.
func (r *Run) MajorityConfirms(ctx context.Context, confirms func(context.Context) (bool, error)) (bool, error) {
	return r.majorityOfViews(ctx, func(ctx context.Context, _ *memberView) (bool, error) { return confirms(ctx) })
}

// SyncCompletedSteps implements [gate.Environment], as do IsStepPending, RecordSignedStep and RecordNewKCV.
func (r *Run) SyncCompletedSteps(ctx context.Context, want int) (done int, err error) {
	if r.next < want {
		err = r.advance(ctx, want)
	}
	return r.next, err
}

func (r *Run) IsStepPending(ctx context.Context, step *plan.Step) (bool, error) {
	if step.Group == "" || time.Now().After(r.viewsExpire) { // the steps of a group share recent answers
		r.invalidateViews()
	}
	due, err := r.hasState(ctx, step, stepNotDone)
	return due && step.Index >= r.next, err
}

// signedFor returns the last ceremony that the caller has signed for a step, or zero.
func (r *Run) signedFor(step *plan.Step) (journal.SignedStep, error) {
	return journal.Read[journal.SignedStep](r.journal, journal.StepRecordName(step.Index))
}

func (r *Run) RecordSignedStep(step *plan.Step, next journal.SignedStep, accept func(journal.SignedStep) error) error {
	before, err := r.signedFor(step)
	if err != nil {
		return err
	}
	if err := accept(before); err != nil {
		return err
	}
	return journal.CompareAndSwap(r.journal, journal.StepRecordName(step.Index), before, next)
}

func (r *Run) RecordNewKCV(kcv string) error {
	return journal.CompareAndSwap(r.journal, journal.RecordKCV, "", kcv)
}

// CheckPlanStillValid returns an error if the plan must not go on.
func (r *Run) CheckPlanStillValid(ctx context.Context) error {
	if err := r.checkNotCancelled(); err != nil {
		return err
	}
	if err := cmp.Or(ctx.Err(), gate.CheckPlan(r.Session, r.plan.Plan, r.plan.infeasibleErr)); err != nil {
		return err
	}
	if r.plan.Doc.Cluster == "" { // a set-up names no cluster, so the journal binds it to the first that is pinned
		return journal.CompareAndSwap(r.journal, journal.RecordCluster, "", r.Trust.File.Cluster.ID)
	}
	return nil
}

// checkNotCancelled also writes a cancellation to the journal, since the nodes may forget it.
func (r *Run) checkNotCancelled() error {
	cancel, err := journal.Read[api.PlanReport](r.journal, journal.RecordCancel)
	if cancel.Signature != nil {
		return cancellationErr(cancel)
	} else if cancel = findCancellation(r.reports()); cancel.Signature != nil {
		return errors.Join(cancellationErr(cancel), journal.Write(r.journal, journal.RecordCancel, forStorage(cancel)))
	}
	return err
}
