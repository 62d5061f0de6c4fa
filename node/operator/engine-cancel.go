package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// ErrPlanCancelled means that the caller or an operator has cancelled the plan.
var ErrPlanCancelled = errors.New("the plan was cancelled")

// CancelPlan ends a plan for the caller, denies its ceremonies that still wait for approvals, and tells the
// others, whose programs stop if the caller is an operator.
func (e *engine) CancelPlan(ctx context.Context, p *reviewedPlan, reason string) error {
	decision := api.PlanProgress{State: api.PlanCancelled, Detail: api.OneLine(reason)}
	if err := e.recordDecision(ctx, p, recordCancel, decision); err != nil {
		return err
	}
	_, own, err := e.signer(ctx)
	if err != nil {
		return err
	}
	decision.Signature, decision.Done = reportOf(p.Reports, own).Signature, p.Done
	if p.post(ctx, e.client, e.witnessesOf(p), decision) == nil {
		e.warn("no node has taken the cancellation: tell the other approvers yourself")
	}
	if e.trust.File.Cluster.ID == "" {
		return nil
	}
	list, err := e.client.CeremonyList(e.traced(ctx), api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	for _, c := range list.Ceremonies {
		if at := p.stepNamedBy(c.Reason); at != nil {
			err = errors.Join(err, e.denyStep(ctx, at, c.ID, decision.Detail))
		}
	}
	return err
}

// denyStep denies a ceremony of a cancelled plan, unless the nodes are already carrying it out.
func (e *engine) denyStep(ctx context.Context, at *planned, id, reason string) error {
	c, err := e.client.CeremonyShow(e.traced(ctx), api.CeremonyQuery{ID: id})
	if err != nil || hasEnded(c) {
		return err
	}
	if o, err := fsm.ParseOpen(c.Open); err != nil || at.plan.stepNamedBy(o.Reason) != at {
		return err
	} else if c.State == api.CeremonyApproved && o.Permit == nil {
		e.note("%s is already approved, and goes on: nodectl ceremony show %s", at, c.ID)
		return nil
	}
	reason = strings.TrimSuffix(fmt.Sprintf("%v: %.200s", ErrPlanCancelled, reason), ": ")
	if _, err = e.signDenial(ctx, c, reason); err == nil {
		e.say("denied ceremony %s of %s", c.ID, at)
	}
	return err
}

// cancellationIn returns the cancellation of an operator among verified reports, or zero.
func cancellationIn(reports []api.PlanReport) api.PlanReport {
	for _, r := range reports {
		if r.State == api.PlanCancelled && r.Signature != nil {
			return r
		}
	}
	return api.PlanReport{}
}

func cancelledBy(r api.PlanReport) error {
	who := strings.TrimSuffix(cmp.Or(r.Name, "you")+": "+r.Detail, ": ")
	return hints.With("finished steps stay in force; the author's command makes a new plan for what is left",
		fmt.Errorf("%w by %s", ErrPlanCancelled, who))
}

// noteOvertaken makes the plan invalid if a majority shows that a step which is left cannot be carried out. Without
// their answers it stays valid: the gate refuses such a step anyway.
func (r *planRun) noteOvertaken(ctx context.Context) {
	var found error
	confirmed, _ := r.majorityOfViews(ctx, func(ctx context.Context, v *planView) (bool, error) {
		ctx, cancel := approvalwait.Timeout(ctx, lagTime)
		defer cancel()
		for _, at := range r.plan.steps[r.next:] {
			s, ok := at.step.(dependentStep)
			if !ok {
				continue
			}
			st, err := v.status(ctx)
			if err != nil {
				return false, err
			}
			if change := s.overtaken(st, at); change != nil {
				if done, err := r.plan.runners[at.index].done(ctx, v, at); err != nil || !done {
					found = cmp.Or(found, change)
					return true, err
				}
			}
		}
		return false, nil
	})
	if confirmed {
		r.plan.overtaken = found
	}
}

// refuseOvertaken is noteOvertaken for plans that are reviewed.
func (e *engine) refuseOvertaken(ctx context.Context, plans ...*reviewedPlan) {
	for _, p := range plans {
		if p.Refusal == nil && p.State != api.PlanDone && p.doc.Cluster != "" {
			r := &planRun{engine: e, plan: p, next: max(p.Done, 0), failures: map[string]int{}}
			r.forget()
			r.noteOvertaken(ctx)
			p.Refusal = checkPlan(e.session, p.parsedPlan, p.overtaken)
		}
	}
}

// cancelOvertaken ends the plan that p takes over from, so that nobody and no ceremony waits for it any more.
func (e *engine) cancelOvertaken(ctx context.Context, p *reviewedPlan) {
	if old := p.earlier; old != nil && old.overtaken != nil {
		if err := e.CancelPlan(ctx, old, fmt.Sprintf("%v; plan %.16s takes its place", old.overtaken, p.id)); err != nil {
			e.warn("%v; run nodectl plan cancel %.16s", err, old.id)
		}
	}
}
