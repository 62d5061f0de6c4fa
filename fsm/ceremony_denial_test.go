package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// among returns a lab in which k of alice, bob and the others must approve.
func among(t *testing.T, k int, others ...person) *lab {
	l := ready(t, 2)
	l.govern(k, append(others, l.alice, l.bob)...)
	return l
}

func (l *lab) proposal(by person, k int, people ...person) *fsm.CeremonyRequest {
	o := l.open(fsm.CeremonyOperatorChange, l.nodes[0])
	o.Purpose, o.Proposal = "asked for by "+by.name, &fsm.Proposal{Operators: operators(people...), Approvals: k}
	return o
}

func (l *lab) denial(o *fsm.CeremonyRequest, by person) *fsm.CeremonyDeny {
	return &fsm.CeremonyDeny{Ceremony: o.Ceremony, Denial: l.approval(o, by, fsm.DomainDeny)}
}

func (l *lab) wantOutcome(o *fsm.CeremonyRequest, want fsm.Outcome) {
	l.t.Helper()
	if got := l.outcome(o); got != want {
		l.t.Fatalf("outcome %q, want %q", got, want)
	}
}

func TestDenialsDoNotKeepKOperatorsFromRemovingOne(t *testing.T) {
	carol, dave := newPerson("carol"), newPerson("dave")
	l := among(t, 2, carol, dave)
	newKey := newPerson("carol's next key")
	newKey.name = carol.name
	o := l.signedBy(l.proposal(l.alice, 2, l.alice, l.bob, newKey, dave), l.alice)
	for _, p := range []person{carol, carol, dave} {
		l.must(p, l.nodes[0], l.denial(o, p))
	}
	l.approve(o, l.bob)
	l.wantOutcome(o, fsm.OutcomeSuccess)
}

func TestOpenCeremoniesDoNotKeepKOperatorsFromRemovingOne(t *testing.T) {
	carol := newPerson("carol")
	l := among(t, 2, carol)
	a := l.nodes[0]
	hers := l.signedBy(l.proposal(carol, 1, carol), carol)
	l.refused(fsm.WrongState, a, a, l.openCommand(l.proposal(carol, 1, carol), a))
	for range fsm.MaxOpenCeremonies {
		l.signedBy(l.ruleChange("k", 1, carol))
	}
	l.refused(fsm.TooMany, a, a, l.openCommand(l.ruleChange("k", 1, carol), a))
	l.wantOutcome(l.signedBy(l.proposal(l.alice, 2, l.alice, l.bob), l.alice, l.bob), fsm.OutcomeSuccess)
	l.wantOutcome(hers, fsm.OutcomeVoid)
}

func TestWhichDenialsEndAChangeOfOperators(t *testing.T) {
	carol := newPerson("carol")
	l := among(t, 2, carol)
	a := l.nodes[0]

	withdrawn := l.signedBy(l.proposal(l.alice, 2, l.alice, l.bob), l.alice)
	l.must(l.alice, a, l.denial(withdrawn, l.alice))
	l.wantOutcome(withdrawn, fsm.OutcomeDenied)

	removesNobody := l.signedBy(l.proposal(l.alice, 1, l.alice, l.bob, carol))
	l.must(carol, a, l.denial(removesNobody, carol))
	l.wantOutcome(removesNobody, fsm.OutcomeDenied)

	// A denial takes the place of its operator's approval.
	o := l.signedBy(l.proposal(carol, 1, carol), l.bob)
	l.must(l.bob, a, l.denial(o, l.bob))
	l.refused(fsm.WrongState, l.bob, a, &fsm.CeremonyApprove{Ceremony: o.Ceremony, Approval: l.approval(o, l.bob, fsm.DomainApproval)})
	l.approve(o, carol)
	l.wantOutcome(o, fsm.OutcomeOpen)
	l.must(l.alice, a, l.denial(o, l.alice))
	l.wantOutcome(o, fsm.OutcomeDenied)
}

func TestAnApproverDoesNotDenyTheRuleThatDropsThem(t *testing.T) {
	carol := newPerson("carol")
	l := among(t, 1, carol)
	l.signedBy(l.ruleChange("k", 2, l.alice, l.bob, carol), l.alice)

	none := l.signedBy(l.ruleChange("k", 0), l.alice)
	l.must(carol, l.nodes[0], l.denial(none, carol))
	l.wantOutcome(none, fsm.OutcomeDenied)

	o := l.signedBy(l.ruleChange("k", 2, l.alice, l.bob), l.alice)
	l.must(carol, l.nodes[0], l.denial(o, carol))
	l.approve(o, l.bob)
	l.wantOutcome(o, fsm.OutcomeSuccess)
}

func TestOneDenialEndsARemovalBeforeVersion7(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for version := uint64(2); version <= 6; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	o := l.signedBy(l.proposal(l.alice, 1, l.alice))
	l.refused(fsm.WrongState, a, a, l.openCommand(l.proposal(l.bob, 1, l.bob), a))
	l.must(l.bob, a, l.denial(o, l.bob))
	l.wantOutcome(o, fsm.OutcomeDenied)
}
