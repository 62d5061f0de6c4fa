package plan

import (
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// FeasibilityChecker is a step that relies on the shares or devices that the cluster had when its plan was made.
type FeasibilityChecker interface {
	// CheckFeasible returns an error if a change has made the step impossible. Ignore it if the step is done.
	CheckFeasible(st api.Status, step *Step) error
}

var errReshared = errors.New("the shares were replaced outside the plan")

// checkEpoch returns an error after an unplanned reshare, since gate.CheckSourceSharing would then refuse the step.
func (step *Step) checkEpoch(st api.Status) error {
	if st.DKEK.Epoch > step.Plan.Doc.Epoch && !step.AfterNewSharing {
		return errReshared
	}
	return nil
}

// ExposesDKEKToHost reports whether a plan names a kind of device that combines shares itself,
// while the host does that for the actual kind.
func ExposesDKEKToHost(planned, actual string) bool {
	return hostCombines(actual) && !hostCombines(planned)
}

// hostCombines reports whether an honest host has the whole DKEK when it fills a kind of device. "" is any kind.
func hostCombines(kind string) bool {
	traits := devicekind.Named(kind)
	return kind == "" || traits.Software || traits.HostKeepsShares
}

func (s ShareTerms) CheckFeasible(st api.Status, step *Step) error {
	for _, holder := range s.Holders {
		m, _ := step.Plan.Member(holder)
		if kind := wire.MemberDevice(st, holder).Kind; kind != "" && ExposesDKEKToHost(m.DeviceKind, kind) {
			return fmt.Errorf("%s has another kind of device than the plan names", m.Name)
		}
	}
	return step.checkEpoch(st)
}

func (*Rewrap) CheckFeasible(st api.Status, step *Step) error { return step.checkEpoch(st) }
func (*Escrow) CheckFeasible(st api.Status, step *Step) error { return step.checkEpoch(st) }

func (s *Deal) CheckFeasible(st api.Status, step *Step) error {
	// A deal keeps the present holders and threshold, so even after a planned reshare they must be its own.
	if st.DKEK.Epoch > step.Plan.Doc.Epoch && (!s.MatchesSharing(st.DKEK) || st.DKEK.KCV != s.Former) {
		return errReshared
	}
	return s.ShareTerms.CheckFeasible(st, step)
}

func (s *Provision) CheckFeasible(st api.Status, step *Step) error {
	m, _ := step.Plan.Member(s.Node)
	if serial := wire.MemberDevice(st, s.Node).Serial; serial != "" && m.DeviceSerial != "" && serial != m.DeviceSerial {
		return fmt.Errorf("%s has another device than the plan names", m.Name)
	}
	return step.checkEpoch(st)
}

func (s *Drop) CheckFeasible(st api.Status, step *Step) error {
	if rekey := st.DKEK.Rekey; rekey != nil && rekey.FormerKCV != s.Former && st.DKEK.KCV != s.Former {
		return errors.New("a later rekey has begun outside the plan")
	}
	for _, m := range step.Plan.Doc.Members {
		if !m.Leaves && wire.MemberDevice(st, m.ID).KCV == s.Former && !step.Plan.refills(m.ID) {
			return fmt.Errorf("the device of %s has the DKEK to be replaced, and the plan does not refill it", m.Name)
		}
	}
	return nil
}

func (p *Plan) refills(member string) bool {
	return slices.ContainsFunc(p.Steps, func(step *Step) bool {
		s, ok := step.Terms.(*Refill)
		return ok && s.Node == member
	})
}
