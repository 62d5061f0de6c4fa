package plan

import (
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// FeasibilityChecker is implemented by steps that rely on the shares or devices that the cluster had when the plan
// was created. An operator may reshare, rekey or replace a device while the plan is open, after which such a step can
// never succeed.
type FeasibilityChecker interface {
	// CheckFeasible returns an error if a change in the cluster has made the step impossible. The caller must
	// ignore the error if the step is already complete.
	CheckFeasible(st api.Status, step *Step) error
}

var errReshared = errors.New("the shares were replaced outside the plan")

// checkEpoch returns an error if the DKEK was reshared outside the plan, in which case approvers would refuse to sign
// the step's ceremony. Each new sharing (division of the DKEK into shares) raises the epoch, and Doc.Epoch is the
// epoch when the plan was created. A higher epoch is expected only if an earlier step of the plan deals a sharing.
func (step *Step) checkEpoch(st api.Status) error {
	if st.DKEK.Epoch > step.Plan.Doc.Epoch && !step.AfterNewSharing {
		return errReshared
	}
	return nil
}

// ExposesDKEKToHost reports whether the actual kind of device exposes the DKEK to its host, although the planned
// kind would have combined the shares inside the device.
func ExposesDKEKToHost(planned, actual string) bool {
	return hostCombinesShares(actual) && !hostCombinesShares(planned)
}

// hostCombinesShares reports whether even an honest host sees the whole DKEK when it provisions this kind of device.
// An empty kind stands for any device, so the result is then true.
func hostCombinesShares(kind string) bool {
	traits := devicekind.Named(kind)
	return kind == "" || traits.Software || traits.HostKeepsShares
}

// CheckFeasible fails after an unplanned reshare, or if a holder's device now exposes the DKEK to its host, although
// the planned device did not.
func (s ShareTerms) CheckFeasible(st api.Status, step *Step) error {
	for _, holder := range s.Holders {
		m, _ := step.Plan.Member(holder) // Parse has validated the ID
		if kind := wire.MemberDevice(st, holder).Kind; kind != "" && ExposesDKEKToHost(m.DeviceKind, kind) {
			return fmt.Errorf("node %s has a different kind of device from the one in the plan", m.Name)
		}
	}
	return step.checkEpoch(st)
}

func (*Rewrap) CheckFeasible(st api.Status, step *Step) error { return step.checkEpoch(st) }
func (*Escrow) CheckFeasible(st api.Status, step *Step) error { return step.checkEpoch(st) }

// CheckFeasible checks the first step of a rekey, which deals a new DKEK to the current holders with the current
// threshold. If the cluster has a newer sharing, even one that an earlier step dealt, that sharing must have the
// step's holders and threshold. Its check value (KCV) must also still be s.Former, that of the DKEK to be replaced.
func (s *Deal) CheckFeasible(st api.Status, step *Step) error {
	wasReshared := st.DKEK.Epoch > step.Plan.Doc.Epoch
	matchesStep := s.MatchesSharing(st.DKEK) && st.DKEK.KCV == s.Former
	if wasReshared && !matchesStep {
		return errReshared
	}
	return s.ShareTerms.CheckFeasible(st, step)
}

// CheckFeasible fails after an unplanned reshare, or if the member's device is known to have been replaced.
func (s *Provision) CheckFeasible(st api.Status, step *Step) error {
	m, _ := step.Plan.Member(s.Node) // Parse has validated the ID
	serial := wire.MemberDevice(st, s.Node).Serial
	if serial != "" && m.DeviceSerial != "" && serial != m.DeviceSerial {
		return fmt.Errorf("node %s has a different device from the one in the plan", m.Name)
	}
	return step.checkEpoch(st)
}

// CheckFeasible checks the step of a rekey that waits until no key is wrapped under the former DKEK, whose check value
// is s.Former. Each remaining device with that DKEK needs a Refill step, which provisions it with the new DKEK.
func (s *Drop) CheckFeasible(st api.Status, step *Step) error {
	// A rekey of another DKEK is a later one only if s.Former has already been replaced. While s.Former is still the
	// current DKEK, that rekey is the one that created it.
	hasOtherRekey := st.DKEK.Rekey != nil && st.DKEK.Rekey.FormerKCV != s.Former
	alreadyReplaced := st.DKEK.KCV != s.Former
	if hasOtherRekey && alreadyReplaced {
		return errors.New("a later rekey has begun outside the plan")
	}
	for _, m := range step.Plan.Doc.Members {
		hasFormerDKEK := wire.MemberDevice(st, m.ID).KCV == s.Former
		if !m.Leaves && hasFormerDKEK && !step.Plan.refills(m.ID) {
			return fmt.Errorf("the device of %s has the DKEK to be replaced, but the plan does not reprovision it",
				m.Name)
		}
	}
	return nil
}

// refills reports whether the plan has a Refill step for the member with the given ID.
func (p *Plan) refills(member string) bool {
	return slices.ContainsFunc(p.Steps, func(step *Step) bool {
		s, ok := step.Terms.(*Refill)
		return ok && s.Node == member
	})
}
