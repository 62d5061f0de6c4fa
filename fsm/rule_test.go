package fsm_test

import (
	"bytes"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// aboutKey returns a ceremony request of a kind that names a key's newest rule.
func (l *lab) aboutKey(kind fsm.CeremonyKind, name string) *fsm.CeremonyRequest {
	o := l.open(kind, l.nodes[0])
	o.Source, o.Rule = fsm.SharingRef{}, l.machine.State().Rule(name).Ref()
	return o
}

func (l *lab) ruleChange(name string, approvals int, approvers ...person) *fsm.CeremonyRequest {
	o := l.aboutKey(fsm.CeremonyKeyRule, name)
	o.Change = &fsm.RuleChange{Name: name, Rule: fsm.KeyRule{Approvals: approvals}}
	if len(approvers) > 0 {
		o.Change.Rule.Approvers = operators(approvers...)
	}
	return o
}

// hasSigner opens a ceremony, and lets these operators approve it.
func (l *lab) signedBy(o *fsm.CeremonyRequest, approvers ...person) *fsm.CeremonyRequest {
	l.t.Helper()
	l.self(l.nodes[0], l.openCommand(o, l.nodes[0]))
	for _, p := range approvers {
		l.approve(o, p)
	}
	return o
}

// useOf returns a ceremony request in which alice asks for something with a key.
func (l *lab) useOf(name string, action fsm.KeyAction, count int, input *fsm.UseInput) *fsm.CeremonyRequest {
	key, _ := l.machine.State().Key(name)
	o := l.aboutKey(fsm.CeremonyKeyUse, name)
	o.Use = &fsm.KeyUse{Key: key.ID, Name: name, Action: action, By: l.alice.fingerprint(), Count: count, Input: input}
	if action.Verb() == fsm.Manage {
		o.Use.Newest = key.Newest
	} else {
		version, _ := l.machine.State().Version(key.ID, 1)
		o.Use.N, o.Use.Material = 1, version.Material.Fingerprint()
	}
	return o
}

func (l *lab) row(o *fsm.CeremonyRequest) *fsm.Ceremony {
	row, _ := l.machine.State().Ceremony(o.Ceremony)
	return row
}

func digestOf(b byte) *fsm.UseInput {
	return &fsm.UseInput{Digest: bytes.Repeat([]byte{b}, 32), Hash: "sha256", Scheme: "ecdsa"}
}

// ruled has a key k whose rule demands alice and bob, in a cluster where one operator is enough.
func ruled(t *testing.T) *lab {
	l := ready(t, 2)
	l.signedBy(l.ruleChange("k", 2, l.alice, l.bob), l.alice)
	l.createKey("k")
	return l
}

func TestARuleChangesOnlyAsItDemands(t *testing.T) {
	l := ruled(t)
	a := l.nodes[0]
	with := func(o *fsm.CeremonyRequest, change func(*fsm.CeremonyRequest)) func() fsm.Body {
		return func() fsm.Body { change(o); return l.openCommand(o, a) }
	}
	same := func(*fsm.CeremonyRequest) {}
	l.refusals([]refusal{
		{"as if it were the first", fsm.Conflict, a, a, with(l.ruleChange("k", 1, l.alice), func(o *fsm.CeremonyRequest) { o.Rule = nil })},
		{"under a lower number of approvals", fsm.Conflict, a, a, with(l.ruleChange("k", 1, l.alice), func(o *fsm.CeremonyRequest) { o.Rule.Approvals = 1 })},
		{"that nobody can meet", fsm.BadRequest, a, a, with(l.ruleChange("k", 2, l.alice), same)},
		{"with a stranger", fsm.NotAllowed, a, a, with(l.ruleChange("k", 1, newPerson("eve")), same)},
		{"with one approver twice", fsm.BadRequest, a, a, with(l.ruleChange("k", 2, l.alice, l.alice), same)},
		{"removal of none", fsm.NotFound, a, a, with(l.ruleChange("other", 0), same)},
	})
	waiting := l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil), l.alice, l.bob)
	change := l.signedBy(l.ruleChange("k", 1, l.bob), l.alice)
	if rule := l.machine.State().Rule("k"); rule.Number != 1 {
		t.Fatalf("one operator has changed the rule to %v", rule.Rule)
	}
	l.approve(change, l.bob)
	if rule := l.machine.State().Rule("k"); rule.Number != 2 || rule.Rule.String() != "1 of bob" || l.row(waiting).Outcome != fsm.OutcomeVoid {
		t.Fatalf("rule %d is %v; what was approved under the former one: %q", rule.Number, rule.Rule, l.row(waiting).Outcome)
	}
	removal := l.signedBy(l.ruleChange("k", 0))
	l.refused(fsm.NotAllowed, l.alice, a, &fsm.CeremonyApprove{Ceremony: removal.Ceremony, Approval: l.approval(removal, l.alice, fsm.DomainApproval)})
	l.approve(removal, l.bob)
	l.must(l.alice, a, &fsm.KeyDelete{Name: "k"})
}

func TestAnApprovalPermitsWhatItNames(t *testing.T) {
	l := ruled(t)
	a := l.nodes[0]
	used := func(o *fsm.CeremonyRequest, b byte) *fsm.KeyUsed {
		return &fsm.KeyUsed{Ceremony: o.Ceremony, Input: *digestOf(b)}
	}
	one := l.signedBy(l.useOf("k", fsm.ActionSign, 0, digestOf(1)), l.alice)
	l.refused(fsm.Exists, a, a, l.openCommand(l.useOf("k", fsm.ActionSign, 0, digestOf(1)), a))
	l.refused(fsm.WrongState, l.alice, a, used(one, 1))
	l.approve(one, l.bob)
	l.refused(fsm.NotAllowed, l.bob, a, used(one, 1))
	l.refused(fsm.NotAllowed, l.alice, a, used(one, 2))
	l.refused(fsm.WrongState, a, a, l.close(one, a, fsm.OutcomeSuccess))
	l.must(l.alice, a, used(one, 1))

	two := l.signedBy(l.useOf("k", fsm.ActionSign, 2, nil), l.alice, l.bob)
	for _, b := range []byte{3, 3, 4, 4} {
		l.must(l.alice, a, used(two, b))
	}
	l.refused(fsm.WrongState, l.alice, a, used(two, 5))
	records := 0
	for r := range l.machine.State().Audit(0) {
		if r.Action == "key sign" && r.Actor.Who == l.alice.fingerprint() {
			records++
		}
	}
	if records != 3 {
		t.Errorf("%d audit records of three signatures", records)
	}

	late := l.signedBy(l.useOf("k", fsm.ActionSign, 3, nil), l.alice, l.bob)
	l.now = late.Expires
	l.refused(fsm.Expired, l.alice, a, used(late, 6))
}

func TestARuleGuardsDeletionEnablingAndExport(t *testing.T) {
	l := ruled(t)
	a := l.nodes[0]
	l.must(l.alice, a, &fsm.KeyState{Name: "k", Disable: true})
	l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyState{Name: "k"})
	enable := l.signedBy(l.useOf("k", fsm.ActionEnable, 0, nil), l.alice)
	l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyState{Name: "k"})
	l.approve(enable, l.bob)
	l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyDelete{Name: "k"})
	l.refused(fsm.Unapproved, l.bob, a, &fsm.KeyState{Name: "k"})
	l.must(l.alice, a, &fsm.KeyState{Name: "k"})
	l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyState{Name: "k"}) // the approval is used up

	l.refused(fsm.Conflict, a, a, l.openCommand(l.exportOf("k", 1), a))
	export := l.exportOf("k", 1)
	export.Rule = l.machine.State().Rule("k").Ref()
	l.signedBy(export, l.alice)
	l.refused(fsm.WrongState, a, a, l.close(export, a, fsm.OutcomeSuccess))
	l.approve(export, l.bob)
	l.self(a, l.close(export, a, fsm.OutcomeSuccess))

	l.signedBy(l.useOf("k", fsm.ActionDelete, 0, nil), l.alice, l.bob)
	l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyDelete{Name: "k", After: 1})
	l.signedBy(l.permitOf(l.alice, l.rotation()), l.alice, l.bob)
	l.must(l.alice, a, l.rotation())
	l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyDelete{Name: "k"}) // nobody has approved the loss of version 2
	l.signedBy(l.useOf("k", fsm.ActionDelete, 0, nil), l.alice, l.bob)
	l.must(l.alice, a, &fsm.KeyDelete{Name: "k"})
}

// Requests of one caller leave room for other callers, and for the operators' ceremonies.
func TestRequestsForApprovalHaveTheirOwnLimit(t *testing.T) {
	l := ruled(t)
	a := l.nodes[0]
	for i := range fsm.MaxOpenKeyUsesPerCaller {
		l.signedBy(l.useOf("k", fsm.ActionSign, 0, digestOf(byte(i))))
	}
	more := l.useOf("k", fsm.ActionSign, 0, digestOf(200))
	l.refused(fsm.TooMany, a, a, l.openCommand(more, a))
	more.Use.By = newPerson("eve").fingerprint()
	l.refused(fsm.NotAllowed, a, a, l.openCommand(more, a))
	more.Use.By = l.bob.fingerprint()
	l.signedBy(more)
	l.signedBy(l.drillFor(a))
}

// What a node checks by itself does not depend on the state having checked it.
func TestVerifyUnderRule(t *testing.T) {
	l := ruled(t)
	cluster, _ := l.machine.State().Cluster()
	rule := l.machine.State().Rule("k")
	row := l.row(l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil), l.alice, l.bob))
	if _, err := fsm.VerifyRuleApprovals(cluster.Operators, rule, row.Open, row.Approvals); err != nil {
		t.Fatal(err)
	}
	forged := []fsm.Approval{row.Approvals[0], {Operator: row.Approvals[1].Operator, Signature: row.Approvals[0].Signature}}
	for name, approvals := range map[string][]fsm.Approval{"one": row.Approvals[:1], "one twice": {row.Approvals[0], row.Approvals[0]}, "forged": forged} {
		if _, err := fsm.VerifyRuleApprovals(cluster.Operators, rule, row.Open, approvals); err == nil {
			t.Errorf("%s is enough", name)
		}
	}
	other := *rule
	other.Open = row.Open
	later := cluster.Operators
	later.Number++
	for name, err := range map[string]error{
		"another rule":    second(fsm.VerifyRuleApprovals(cluster.Operators, &other, row.Open, row.Approvals)),
		"no rule":         second(fsm.VerifyRuleApprovals(cluster.Operators, nil, row.Open, row.Approvals)),
		"other operators": second(fsm.VerifyRuleApprovals(later, rule, row.Open, row.Approvals)),
		"a use as a rule": second(fsm.VerifyRuleChange(cluster.Operators, rule, row.Open, row.Approvals)),
	} {
		if err == nil {
			t.Errorf("%s is accepted", name)
		}
	}
}

// Without a restore, no rule comes into force but by its ceremony.
func TestNoRuleIsPutBackWithoutARestore(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	for incarnation := range uint64(2) {
		o := l.ruleChange("k", 1, l.alice)
		o.Incarnation = incarnation
		l.refused(fsm.NotAllowed, a, a, &fsm.RuleRestore{Open: l.openCommand(o, a).Open, Approvals: []fsm.Approval{l.approval(o, l.alice, fsm.DomainApproval)}})
	}
}

func TestARemovedOperatorIsNoApprover(t *testing.T) {
	l := ruled(t)
	l.govern(1, l.alice)
	l.refused(fsm.WrongState, l.nodes[0], l.nodes[0], l.openCommand(l.useOf("k", fsm.ActionSign, 1, nil), l.nodes[0]))
	l.govern(1, l.alice, l.bob)
	l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil), l.alice, l.bob)
}

func second[T any](_ T, err error) error { return err }

// A snapshot has the table of rules only if there are any, so that older builds read the others.
func TestRulesInSnapshots(t *testing.T) {
	if tables := len(ready(t, 1).machine.Snapshot().Header().Counts); tables != int(fsm.TableAudit) {
		t.Errorf("%d tables without rules", tables)
	}
	l := ruled(t)
	var file bytes.Buffer
	if _, err := l.machine.Snapshot().WriteTo(&file); err != nil {
		t.Fatal(err)
	}
	read := fsm.New()
	if err := read.Restore(&file); err != nil || !read.State().Rule("k").RequiresApproval() || read.Digest() != l.machine.Digest() ||
		read.Digest() == (dkek.Hash{}) {
		t.Errorf("%v, %+v", err, read.State().Rule("k"))
	}
}

func TestNoRulesBeforeTheirCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for version := uint64(2); version < fsm.MinCommandVersion(fsm.KindKeyUsed); version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.ruleChange("k", 1, l.alice), a))
}
