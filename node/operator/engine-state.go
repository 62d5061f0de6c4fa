package operator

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
)

// planView keeps the answers of one member for a moment, so that many steps share one request.
type planView struct {
	*planRun
	knownStatus  *api.Status
	knownPolicy  *api.Policy
	knownClients *map[string]*api.Client // by fingerprint
	knownKeys    keyAnswers
}

// cached returns the result of read, which it calls only if known, a field of the view, is still nil.
func cached[T any](ctx context.Context, v *planView, known **T, read func(context.Context) (T, error)) (T, error) {
	if *known != nil {
		return **known, nil
	}
	began := time.Now()
	answer, err := read(ctx)
	if err == nil {
		*known = &answer
		v.viewsExpire = v.viewsExpire.Add(10 * time.Since(began)) // long listings take at most a tenth of the time
	}
	return answer, err
}

func (v *planView) status(ctx context.Context) (api.Status, error) {
	return cached(ctx, v, &v.knownStatus, v.client.ClusterStatus)
}

// forget discards the answers of all members.
func (r *planRun) forget() {
	r.views, r.viewsExpire = map[string]*planView{}, time.Now().Add(time.Second)
}

func (r *planRun) viewOf(member string) *planView {
	if r.views[member] == nil {
		r.views[member] = &planView{planRun: r, knownKeys: keyAnswers{}}
	}
	return r.views[member]
}

// witnessesOf returns the pinned members that stay in a plan. While there are none, it returns all pinned members.
func (e *engine) witnessesOf(p *reviewedPlan) []api.Endpoint {
	staying := slices.DeleteFunc(slices.Clone(e.trust.Members()), func(pinned api.Endpoint) bool {
		m, err := p.member(pinned.ID)
		return err != nil || m.Leaves || m.Fingerprint != pinned.Fingerprint
	})
	if len(staying) == 0 {
		return slices.Clone(e.trust.Members())
	}
	return staying
}

// majorityOfViews reports whether more than half of the members that stay confirm something. It returns an error if
// that depends on members that gave no answer. Those are asked last from then on.
func (r *planRun) majorityOfViews(
	ctx context.Context, confirms func(context.Context, *planView) (bool, error),
) (_ bool, failure error) {
	members := r.witnessesOf(r.plan)
	slices.SortStableFunc(members, func(a, b api.Endpoint) int { return r.failures[a.ID] - r.failures[b.ID] })
	yes, no, needed := 0, 0, len(members)/2+1
	for _, m := range members {
		if ok, err := confirms(client.WithMember(ctx, m), r.viewOf(m.ID)); err != nil {
			r.failures[m.ID]++
			failure = cmp.Or(failure, fmt.Errorf("member %s: %w", m.Name, err))
		} else if ok {
			yes++
		} else {
			no++
		}
		if yes >= needed || no > len(members)-needed {
			return yes >= needed, nil
		}
	}
	return false, failure
}

// hasState reports whether it is established that a step is done, or that it is not done. Both can be false.
func (r *planRun) hasState(ctx context.Context, at *planned, done bool) (bool, error) {
	confirms := func(ctx context.Context, v *planView) (bool, error) {
		is, err := r.plan.runners[at.index].done(ctx, v, at)
		return is == done, err
	}
	switch {
	case at.evidence == byAuthor && !r.isAuthor() && at.index == len(r.plan.steps)-1:
		return r.authorHasFinished(at) == done, nil
	case !r.isOperator && !slices.Contains(at.approvers, r.own): // the operators who sign too check the order
		return done, nil
	case at.evidence == byAuthor && (!r.isAuthor() || r.performed[at.index]):
		return done, nil
	case at.evidence == byMajority:
		return r.majorityOfViews(ctx, confirms)
	}
	return confirms(ctx, r.viewOf(""))
}

// advance reads the state again, and moves past the steps before end that are done.
func (r *planRun) advance(ctx context.Context, end int) (err error) {
	r.forget()
	start := r.next
	for done := true; done && err == nil && r.next < end; {
		at := r.plan.steps[r.next]
		if done, err = r.hasState(ctx, at, true); err == nil {
			err = r.attend(ctx, at)
		}
		if done && err == nil {
			r.next++
		}
	}
	if r.next == start {
		return err
	}
	r.report("")
	writeErr := writeRecord(r.journal, recordDone, r.next)
	return cmp.Or(writeErr, err)
}

func (r *planRun) attend(ctx context.Context, at *planned) error {
	if s, ok := r.plan.runners[at.index].(attendedRunner); ok && r.isOperator {
		return s.attend(ctx, r, at)
	}
	return nil
}

// poll calls try at growing intervals until it returns true, and returns false after limit. A limit of 0 is none.
// It tolerates transient errors for followTimeout.
func (r *planRun) poll(ctx context.Context, limit time.Duration, try func() (bool, error)) (bool, error) {
	began, heard := time.Now(), time.Now()
	for pause := 5 * time.Millisecond; ; pause = min(pause*3/2, time.Second) {
		switch ok, err := try(); {
		case err == nil && (ok || limit > 0 && time.Since(began) > limit):
			return ok, nil
		case err == nil:
			heard = time.Now()
		case !retry.IsTransient(err) || time.Since(heard) > followTimeout:
			return false, err
		default:
			r.report("trying again: " + err.Error())
		}
		if err := retry.Pause(ctx, pause); err != nil {
			return false, err
		}
	}
}

// majority is majorityOfViews without cached answers.
func (r *planRun) majority(ctx context.Context, confirms func(context.Context) (bool, error)) (bool, error) {
	return r.majorityOfViews(ctx, func(ctx context.Context, _ *planView) (bool, error) { return confirms(ctx) })
}

func (r *planRun) stepsDone(ctx context.Context, want int) (done int, err error) {
	if r.next < want {
		err = r.advance(ctx, want)
	}
	return r.next, err
}

func (r *planRun) isDue(ctx context.Context, at *planned) (bool, error) {
	if at.group == "" || time.Now().After(r.viewsExpire) { // the steps of a group share recent answers
		r.forget()
	}
	due, err := r.hasState(ctx, at, false)
	return due && at.index >= r.next, err
}

// signedFor returns the last ceremony that the caller has signed for a step, or zero.
func (r *planRun) signedFor(at *planned) (signedStep, error) {
	return readRecord[signedStep](r.journal, recordOfStep(at.index))
}

func (r *planRun) recordSigned(at *planned, next signedStep, accept func(before signedStep) error) error {
	before, err := r.signedFor(at)
	if err != nil {
		return err
	}
	if err := accept(before); err != nil {
		return err
	}
	return swapRecord(r.journal, recordOfStep(at.index), before, next)
}

func (r *planRun) recordNewKCV(kcv string) error { return swapRecord(r.journal, recordKCV, "", kcv) }

// checkValid returns an error if the plan must not go on.
func (r *planRun) checkValid(ctx context.Context) error {
	if err := r.checkNotCancelled(); err != nil {
		return err
	}
	if err := cmp.Or(ctx.Err(), checkPlan(r.session, r.plan.parsedPlan, r.plan.overtaken)); err != nil {
		return err
	}
	if r.plan.doc.Cluster == "" {
		return swapRecord(r.journal, recordCluster, "", r.trust.File.Cluster.ID)
	}
	return nil
}

// checkNotCancelled also writes a cancellation to the journal, since the nodes may forget it.
func (r *planRun) checkNotCancelled() error {
	cancel, err := readRecord[api.PlanReport](r.journal, recordCancel)
	if cancel.Signature != nil {
		return cancelledBy(cancel)
	} else if cancel = cancellationIn(r.reports()); cancel.Signature != nil {
		return errors.Join(cancelledBy(cancel), writeRecord(r.journal, recordCancel, undated(cancel)))
	}
	return err
}
