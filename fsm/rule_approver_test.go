package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func addApprover(p person) *fsm.ClientAdd {
	return &fsm.ClientAdd{Name: p.name, Fingerprint: p.fingerprint(), Role: fsm.RoleApprover, Public: p.public}
}

func (l *lab) clientRule(name string, approvals int, clients ...person) *fsm.CeremonyRequest {
	o := l.ruleChange(name, approvals)
	o.Change.Rule.Clients = operators(clients...)
	return o
}

// withApprovers has a key k that needs one of dana and erin, in a cluster where one operator is enough.
func withApprovers(t *testing.T) (l *lab, dana, erin person) {
	l, dana, erin = ready(t, 2), newPerson("dana"), newPerson("erin")
	l.must(l.alice, l.nodes[0], addApprover(dana))
	l.must(l.alice, l.nodes[0], addApprover(erin))
	l.signedBy(l.clientRule("k", 1, dana, erin), l.alice)
	l.createKey("k")
	return l, dana, erin
}

func (l *lab) approving(o *fsm.CeremonyRequest, p person) *fsm.CeremonyApprove {
	return &fsm.CeremonyApprove{Ceremony: o.Ceremony, Approval: l.approval(o, p, fsm.DomainApproval)}
}

// pinAccepts reports whether a node that believes only its pins accepts these people's approvals.
func (l *lab) pinAccepts(o *fsm.CeremonyRequest, people ...person) bool {
	var approvals []fsm.Approval
	for _, p := range people {
		approvals = append(approvals, l.approval(o, p, fsm.DomainApproval))
	}
	cluster, _ := l.machine.State().Cluster()
	_, err := fsm.VerifyRuleApprovals(cluster.Operators, l.machine.State().Rule("k"), l.row(o).Open, approvals)
	return err == nil
}

func TestApproversAloneDecideOnlyAboutUses(t *testing.T) {
	l, dana, erin := withApprovers(t)
	use := l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil))
	l.refused(fsm.NotAllowed, l.bob, l.nodes[0], l.approving(use, l.bob))
	if l.approve(use, dana); l.row(use).Approved == 0 || !l.pinAccepts(use, dana) || l.pinAccepts(use, l.bob) {
		t.Error("an approver does not decide about a use")
	}
	for _, o := range []*fsm.CeremonyRequest{l.useOf("k", fsm.ActionDelete, 0, nil), l.useOf("k", fsm.ActionEnable, 0, nil), l.ruleChange("k", 0)} {
		l.signedBy(o)
		cluster, _ := l.machine.State().Cluster()
		if needed := l.machine.State().Needed(l.row(o), o, cluster.Operators); needed != 2 {
			t.Errorf("%s needs %d approvals, want an operator's and an approver's", o.Kind, needed)
		}
		l.approve(o, dana)
		if view := l.machine.State(); view.Awaits(l.row(o), erin.fingerprint()) || !view.Awaits(l.row(o), l.bob.fingerprint()) {
			t.Errorf("%s does not wait for just an operator", o.Kind)
		}
		if l.approve(o, erin); l.row(o).Approved != 0 || l.pinAccepts(o, dana, erin) || l.pinAccepts(o, l.alice, l.bob) || !l.pinAccepts(o, dana, l.bob) {
			t.Errorf("%s does not need both an operator and an approver", o.Kind)
		}
		if l.approve(o, l.bob); l.row(o).Approved == 0 {
			t.Errorf("%s is not approved", o.Kind)
		}
	}
}

func TestAnApproverSignsOnlyUnderItsRules(t *testing.T) {
	l, dana, _ := withApprovers(t)
	a, eve := l.nodes[0], newPerson("eve")
	other := l.signedBy(l.clientRule("other", 1, dana))
	l.refused(fsm.NotAllowed, dana, a, l.approving(other, dana))
	l.refused(fsm.NotAllowed, dana, a, &fsm.CeremonyDeny{Ceremony: other.Ceremony, Denial: l.approval(other, dana, fsm.DomainDeny)})
	l.refused(fsm.NotAllowed, a, a, l.openCommand(l.clientRule("third", 1, eve), a))
	wrong := addApprover(eve)
	wrong.Public = dana.public
	l.refused(fsm.BadRequest, l.alice, a, wrong)
	wrong = addApprover(eve)
	wrong.Prefixes, wrong.Verbs = []string{""}, fsm.Sign
	l.refused(fsm.BadRequest, l.alice, a, wrong)
}

func TestARemovedApproverNoLongerCounts(t *testing.T) {
	l, dana, erin := withApprovers(t)
	a := l.nodes[0]
	approved, waiting := l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil), dana), l.signedBy(l.useOf("k", fsm.ActionSign, 2, nil))
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: dana.fingerprint()})
	if got := l.row(approved).Outcome; got != fsm.OutcomeVoid {
		t.Errorf("what the approver had approved is %q", got)
	}
	l.refused(fsm.NotAllowed, l.alice, a, l.approving(waiting, dana))
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: erin.fingerprint()})
	l.refused(fsm.WrongState, a, a, l.openCommand(l.useOf("k", fsm.ActionSign, 3, nil), a))
	l.must(l.alice, a, addApprover(dana))
	l.approve(waiting, dana)
}

func TestAnApproverCannotDenyTheRuleThatDropsIt(t *testing.T) {
	l, dana, erin := withApprovers(t)
	o := l.signedBy(l.clientRule("k", 1, erin), l.alice)
	l.must(dana, l.nodes[0], &fsm.CeremonyDeny{Ceremony: o.Ceremony, Denial: l.approval(o, dana, fsm.DomainDeny), Reason: "keep me"})
	l.approve(o, erin)
	if rule := l.machine.State().Rule("k").Rule.String(); rule != "1 of erin" || !slices.Equal(l.row(o).Objections, []string{"keep me"}) {
		t.Errorf("the rule is %s, after the objections %q", rule, l.row(o).Objections)
	}
}

func TestARuleExcludesTheOneWhoAsks(t *testing.T) {
	l := ready(t, 2)
	a := l.nodes[0]
	excluding := func(approvals int) *fsm.CeremonyRequest {
		o := l.ruleChange("k", approvals, l.alice, l.bob)
		o.Change.Rule.ExcludesAsker = true
		return o
	}
	l.refused(fsm.BadRequest, a, a, l.openCommand(excluding(2), a))
	l.signedBy(excluding(1), l.alice)
	l.createKey("k")
	removal := l.ruleChange("k", 0)
	removal.Purpose = fsm.RequesterPurpose(l.alice.name)
	for _, o := range []*fsm.CeremonyRequest{
		l.useOf("k", fsm.ActionSign, 0, digestOf(1)), l.useOf("k", fsm.ActionSign, 2, nil),
		l.useOf("k", fsm.ActionEnable, 0, nil), l.useOf("k", fsm.ActionDelete, 0, nil), removal,
	} {
		l.signedBy(o)
		l.refused(fsm.NotAllowed, l.alice, a, l.approving(o, l.alice))
		if l.pinAccepts(o, l.alice) || !l.pinAccepts(o, l.bob) || l.machine.State().Awaits(l.row(o), l.alice.fingerprint()) {
			t.Errorf("%s %+v: the one who asks counts, or the other does not", o.Kind, o.Use)
		}
		l.approve(o, l.bob)
	}
}

// No node adds a remark to these kinds, but replicas must agree on any log.
func TestARemarkHidesTheAskerOnlyFromCommands(t *testing.T) {
	l := ready(t, 2)
	rule := l.ruleChange("k", 1, l.alice, l.bob)
	rule.Change.Rule.ExcludesAsker = true
	l.signedBy(rule, l.alice)
	removal := l.ruleChange("k", 0)
	removal.Purpose = "asked for by " + l.alice.name + " (a remark)"
	if row, _ := l.machine.State().Cluster(); removal.Requester(row.Operators) != l.alice.fingerprint() {
		t.Error("the Open names nobody")
	}
	if l.signedBy(removal, l.alice); l.row(removal).Approved == 0 {
		t.Error("the approval does not count, as it does in released builds")
	}
}

func TestApproversNeedTheirCommandVersion(t *testing.T) {
	l := readyAt(t, fsm.ApproversSince-1, 2)
	a, dana := l.nodes[0], newPerson("dana")
	if err := fsm.Validate(l.machine.State(), l.as(l.alice, a, addApprover(dana))); err == nil {
		t.Error("an approver is added")
	}
	o := l.ruleChange("k", 1, l.alice, l.bob)
	o.Change.Rule.ExcludesAsker = true
	l.refused(fsm.BadRequest, a, a, l.openCommand(o, a))
	o = l.signedBy(l.ruleChange("k", 1, l.alice))
	l.must(l.bob, a, &fsm.CeremonyDeny{Ceremony: o.Ceremony, Denial: l.approval(o, l.bob, fsm.DomainDeny), Reason: "no"})
	if row := l.row(o); row.Objections != nil || row.Detail != "by bob: no" {
		t.Errorf("a denial leaves %q and %q", row.Objections, row.Detail)
	}
}
