package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// This file determines from the members' responses which steps of a plan are done. A single member may be malicious, so
// most results need a majority. Confirmed progress is recorded in the caller's local journal. The caller is the person
// who runs this program: either the plan's author or another of its approvers.
//
// Package gate checks each ceremony before the caller signs it. The gate reads the progress through
// [gate.Environment], which this file implements.

// memberView briefly caches the responses of one member, so that the checks of many steps share one request.
type memberView struct {
	*Run
	cachedStatus  *api.Status
	cachedPolicy  *api.Policy
	cachedClients *map[string]*api.Client // by fingerprint
	cachedKeys    keyResults

	cachedCeremonies *api.Ceremonies
}

// cached returns the value that is cached in field, a field of v. If there is none, it calls read and caches a
// successful result.
func cached[T any](ctx context.Context, v *memberView, field **T, read func(context.Context) (T, error)) (T, error) {
	if *field != nil {
		return **field, nil
	}
	start := time.Now()
	result, err := read(ctx)
	if err == nil {
		*field = &result
		// Extend the cache's lifetime so that repeating slow listings takes at most about a tenth of the time.
		v.viewsExpire = v.viewsExpire.Add(10 * time.Since(start))
	}
	return result, err
}

func (v *memberView) status(ctx context.Context) (api.Status, error) {
	return cached(ctx, v, &v.cachedStatus, v.Client.ClusterStatus)
}

// invalidateViews discards the cached responses of all members.
func (r *Run) invalidateViews() {
	r.views, r.viewsExpire = map[string]*memberView{}, time.Now().Add(time.Second)
}

const anyMember = "" // identifies the view of whichever member the client chooses

func (r *Run) viewOf(member string) *memberView {
	if r.views[member] == nil {
		r.views[member] = &memberView{Run: r, cachedKeys: keyResults{}}
	}
	return r.views[member]
}

// remainingMembers returns the pinned members that the plan lists with the same key and does not remove. If there are
// none, it returns all pinned members. The nodes of a restore that is under way need not be pinned.
func (e *Engine) remainingMembers(p *ReviewedPlan) []api.Endpoint {
	if e.isRestoring() && p.RestoreTerms() != nil {
		return e.nodesOfRestore(p)
	}
	staying := slices.DeleteFunc(slices.Clone(e.Trust.Members()), func(pinned api.Endpoint) bool {
		m, err := p.Member(pinned.ID)
		return err != nil || m.Leaves || m.Fingerprint != pinned.Fingerprint
	})
	if len(staying) == 0 {
		return slices.Clone(e.Trust.Members())
	}
	return staying
}

// majorityOfViews reports whether confirms returns true for more than half of the remaining members. It queries them in
// turn until the result is certain, starting with those that have failed least often. It returns an error if the result
// depends on calls that failed.
func (r *Run) majorityOfViews(
	ctx context.Context, confirms func(context.Context, *memberView) (bool, error),
) (_ bool, firstErr error) {
	members := r.remainingMembers(r.plan)
	slices.SortStableFunc(members, func(a, b api.Endpoint) int { return r.failedQueries[a.ID] - r.failedQueries[b.ID] })
	yes, no, total := 0, 0, len(members)
	for _, m := range members {
		ok, err := confirms(client.WithMember(ctx, m), r.viewOf(m.ID))
		if r.hasYetToJoin(m, err) {
			total--
		} else if err != nil {
			r.failedQueries[m.ID]++
			firstErr = cmp.Or(firstErr, fmt.Errorf("member %s: %w", m.Name, err))
		} else if ok {
			yes++
		} else {
			no++
		}
		if needed := total/2 + 1; yes >= needed || no > total-needed { // the other members cannot change the result
			return yes >= needed, nil
		}
	}
	return false, firstErr
}

// hasYetToJoin reports whether the plan adds m, and err is its response that it is in no cluster. The cluster then
// lists a node that lost power before it had stored its admission. It does not count until its step is repeated.
func (r *Run) hasYetToJoin(m api.Endpoint, err error) bool {
	apiErr, isResponse := errors.AsType[*api.Error](err)
	if !isResponse || !apiErr.NoCluster {
		return false
	}
	planned, _ := r.plan.Member(m.ID)
	return planned.Joins
}

// stepState is the state that hasState confirms. A failure to confirm one state does not imply the other.
type stepState bool

const stepDone, stepNotDone stepState = true, false

// hasState reports whether a step is confirmed to be in the state want. That requires a majority of the members, unless
// the step's Evidence specifies otherwise or assumedState applies. If the members are evenly divided, the step is in
// neither state.
func (r *Run) hasState(ctx context.Context, step *plan.Step, want stepState) (bool, error) {
	confirms := func(ctx context.Context, v *memberView) (bool, error) {
		done, err := r.plan.runners[step.Index].done(ctx, v, step)
		return stepState(done) == want, err
	}
	if assumed, ok := r.assumedState(step); ok {
		return assumed == want, nil
	}
	if step.Evidence != plan.ByMajority { // the step creates or restores the cluster, or only the author can verify it
		return confirms(ctx, r.viewOf(anyMember))
	}
	return r.majorityOfViews(ctx, confirms)
}

// assumedState reports whether the caller skips the check of a step's result, and which state it then assumes.
func (r *Run) assumedState(step *plan.Step) (_ stepState, skipsCheck bool) {
	switch {
	case step.Evidence != plan.ByAuthor:
		// An approver who is not an operator checks only the steps that they approve. The order of the steps is
		// enforced by the operators who also sign.
		skipsCheck = !r.isOperator && !slices.Contains(step.Approvers, r.ownFingerprint)
		return stepDone, skipsCheck
	// In the remaining cases only the plan's author can verify the result, such as a file on the author's machine.
	case r.isAuthor():
		skipsCheck = r.performed[step.Index]
		return stepDone, skipsCheck
	case step.Index == len(r.plan.Steps)-1: // no ceremony follows, so the author's report is the only evidence
		return stepState(r.authorHasFinished(step)), true
	}
	return stepDone, true // the author signs the next ceremony only after this step
}

// advance queries the state again, and moves r.nextStep past the steps that are done, but not beyond end. It also calls
// participate for each step that it checks. It records the progress in the journal even if a later step's check fails.
func (r *Run) advance(ctx context.Context, end int) (err error) {
	r.invalidateViews()
	start := r.nextStep
	for ; r.nextStep < end; r.nextStep++ {
		step, done := r.plan.Steps[r.nextStep], false
		if done, err = r.hasState(ctx, step, stepDone); err == nil {
			err = r.participate(ctx, step)
		}
		if err != nil || !done {
			break
		}
		r.noteMissedEscrow(step)
	}
	if r.nextStep == start {
		return err
	}
	r.reportProgress("")
	writeErr := journal.Write(r.journal, journal.RecordDone, r.nextStep)
	return cmp.Or(writeErr, err)
}

// participate does the caller's local work for a step: that of a [participatoryRunner], or prompting for share files.
func (r *Run) participate(ctx context.Context, step *plan.Step) error {
	if err := r.supplyAsApprover(ctx, step); err != nil {
		return err
	}
	if s, ok := r.plan.runners[step.Index].(participatoryRunner); ok && r.isOperator {
		return s.participate(ctx, r, step)
	}
	return r.promptForFiles(ctx, step)
}

const noTimeout time.Duration = 0

// Poll calls try at growing intervals until try returns true. It returns false if try still returns false after timeout
// (0 means no limit). It retries consecutive transient errors for [verbs.FollowTimeout], and returns any other error.
func (r *Run) Poll(ctx context.Context, timeout time.Duration, try func() (bool, error)) (bool, error) {
	start, lastSuccess := time.Now(), time.Now()
	for pause := 5 * time.Millisecond; ; pause = min(pause*3/2, time.Second) {
		switch ok, err := try(); {
		case err == nil && (ok || (timeout > 0 && time.Since(start) > timeout)):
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

// MajorityConfirms implements [gate.Environment]. It is like majorityOfViews, but does not use cached responses.
func (r *Run) MajorityConfirms(ctx context.Context, confirms func(context.Context) (bool, error)) (bool, error) {
	return r.majorityOfViews(ctx, func(ctx context.Context, _ *memberView) (bool, error) { return confirms(ctx) })
}

// SyncCompletedSteps returns the number of consecutive steps that are done. If fewer than want are known to be done,
// it first queries the members.
func (r *Run) SyncCompletedSteps(ctx context.Context, want int) (done int, err error) {
	if r.nextStep < want {
		err = r.advance(ctx, want)
	}
	return r.nextStep, err
}

// IsStepPending reports whether both the members and the run's own progress show that step is not done.
func (r *Run) IsStepPending(ctx context.Context, step *plan.Step) (bool, error) {
	// Adjacent steps with the same Group can run concurrently, and share the cached responses until those expire.
	// A step without a group always gets fresh responses.
	if step.Group == "" || time.Now().After(r.viewsExpire) {
		r.invalidateViews()
	}
	notDone, err := r.hasState(ctx, step, stepNotDone)
	return notDone && step.Index >= r.nextStep, err
}

// readSignedStep returns the journal's record of the last ceremony that the caller signed for step, or the zero value.
func (r *Run) readSignedStep(step *plan.Step) (journal.SignedStep, error) {
	return journal.Read[journal.SignedStep](r.journal, journal.StepRecordName(step.Index))
}

// RecordSignedStep records next as the ceremony that is signed for step, unless accept rejects the existing record.
func (r *Run) RecordSignedStep(step *plan.Step, next journal.SignedStep, accept func(journal.SignedStep) error) error {
	before, err := r.readSignedStep(step)
	if err != nil {
		return err
	}
	if err := accept(before); err != nil {
		return err
	}
	return journal.CompareAndSwap(r.journal, journal.StepRecordName(step.Index), before, next)
}

// RecordNewKCV records the check value of the plan's new DKEK. It fails if the journal already has a different one.
func (r *Run) RecordNewKCV(kcv string) error {
	return journal.CompareAndSwap(r.journal, journal.RecordKCV, "", kcv)
}

// CheckPlanStillValid returns an error if the plan was cancelled, ctx is done, or the plan fails [gate.CheckPlan].
func (r *Run) CheckPlanStillValid(ctx context.Context) error {
	if err := r.checkNotCancelled(); err != nil {
		return err
	}
	if err := cmp.Or(ctx.Err(), gate.CheckPlan(r.Session, r.plan.Plan, r.plan.infeasibleErr)); err != nil {
		return err
	}
	if r.plan.Doc.Cluster == "" {
		// A set-up plan has no cluster ID, so the journal binds it to the first cluster that is pinned.
		return journal.CompareAndSwap(r.journal, journal.RecordCluster, "", r.Trust.File.Cluster.ID)
	}
	return nil
}

// checkNotCancelled returns an error if the journal or the approvers' progress reports, which the nodes relay, contain
// a cancellation. It writes a reported cancellation to the journal, because nodes lose the reports when they restart.
func (r *Run) checkNotCancelled() error {
	cancel, err := journal.Read[api.PlanReport](r.journal, journal.RecordCancel)
	if cancel.Signature != nil {
		return cancellationErr(cancel)
	} else if cancel = findCancellation(r.reports()); cancel.Signature != nil {
		writeErr := journal.Write(r.journal, journal.RecordCancel, forStorage(cancel))
		return errors.Join(cancellationErr(cancel), writeErr)
	}
	return err
}
