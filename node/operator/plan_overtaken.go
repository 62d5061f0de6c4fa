package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
)

// dependentStep relies on the shares or devices that the cluster had when its plan was made.
type dependentStep interface {
	// overtaken says what has changed so that the step cannot be carried out. It counts only if the step is not done.
	overtaken(st api.Status, at *planned) error
}

var errReshared = errors.New("the shares were replaced outside the plan")

// checkEpoch foresees the refusal of checkSource.
func (at *planned) checkEpoch(st api.Status) error {
	if st.DKEK.Epoch > at.plan.doc.Epoch && !at.reshared {
		return errReshared
	}
	return nil
}

func (shareTerms) overtaken(st api.Status, at *planned) error  { return at.checkEpoch(st) }
func (*rewrapStep) overtaken(st api.Status, at *planned) error { return at.checkEpoch(st) }
func (*escrowStep) overtaken(st api.Status, at *planned) error { return at.checkEpoch(st) }

func (s *dealStep) overtaken(st api.Status, at *planned) error {
	if st.DKEK.Epoch > at.plan.doc.Epoch && (!s.inForce(st.DKEK) || st.DKEK.KCV != s.Former) {
		return errReshared
	}
	return at.checkEpoch(st)
}

func (s *provisionStep) overtaken(st api.Status, at *planned) error {
	m, _ := at.plan.member(s.Node)
	if serial := deviceOf(st, s.Node).Serial; serial != "" && m.DeviceSerial != "" && serial != m.DeviceSerial {
		return fmt.Errorf("%s has another device than the plan names", m.Name)
	}
	return at.checkEpoch(st)
}

func (s *dropStep) overtaken(st api.Status, at *planned) error {
	for _, m := range at.plan.doc.Members {
		if !m.Leaves && deviceOf(st, m.ID).KCV == s.Former && !at.plan.refills(m.ID) {
			return fmt.Errorf("the device of %s has the DKEK to be replaced, and the plan does not refill it", m.Name)
		}
	}
	return nil
}

func (p *Plan) refills(member string) bool {
	return slices.ContainsFunc(p.steps, func(at *planned) bool {
		s, ok := at.step.(*refillStep)
		return ok && s.Node == member
	})
}

// noteOvertaken makes the plan invalid if a majority shows that a step which is left cannot be carried out. Without
// their answers it stays valid: the gate refuses such a step anyway.
func (r *planRun) noteOvertaken(ctx context.Context) {
	var found error
	confirmed, _ := r.majority(ctx, func(ctx context.Context, v *planView) (bool, error) {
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
				if done, err := at.done(ctx, v, at); err != nil || !done {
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
func (op *Operator) refuseOvertaken(ctx context.Context, plans ...*Plan) {
	for _, p := range plans {
		if p.Refusal == nil && p.State != api.PlanDone && p.doc.Cluster != "" {
			r := &planRun{op: op, plan: p, next: max(p.Done, 0), failures: map[string]int{}}
			r.forget()
			r.noteOvertaken(ctx)
			p.Refusal = op.checkPlan(p)
		}
	}
}

// cancelOvertaken ends the plan that p takes over from, so that nobody and no ceremony waits for it any more.
func (op *Operator) cancelOvertaken(ctx context.Context, p *Plan) {
	if old := p.earlier; old != nil && old.overtaken != nil {
		if err := op.CancelPlan(ctx, old, fmt.Sprintf("%v; plan %.16s takes its place", old.overtaken, p.id)); err != nil {
			op.warn("%v; run nodectl plan cancel %.16s", err, old.id)
		}
	}
}
