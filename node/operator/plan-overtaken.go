package operator

import (
	"errors"
	"fmt"
	"slices"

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

func (p *parsedPlan) refills(member string) bool {
	return slices.ContainsFunc(p.steps, func(at *planned) bool {
		s, ok := at.step.(*refillStep)
		return ok && s.Node == member
	})
}
