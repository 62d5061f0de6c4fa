package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// nextImport returns the import of version n of the AES key k, whose source is n.
func (l *lab) nextImport(n byte) *fsm.KeyImport {
	c := l.keyImport("k", n)
	c.Version, c.Usage = uint64(n), 0
	return c
}

// importPermit returns the request that permits by the import of nextImport(n).
func (l *lab) importPermit(by person, n byte) *fsm.CeremonyRequest {
	o := l.change(&fsm.Permit{By: by.fingerprint(), Import: &fsm.VersionTerms{Name: "k", Version: uint64(n), Source: dkek.Hash{n}}})
	o.Rule = l.machine.State().Rule("k").Ref()
	return o
}

// forGuardedImports runs test on the imported key k, under dual control and under a rule. Both require alice and bob.
func forGuardedImports(t *testing.T, test func(*testing.T, *lab)) {
	for name, guard := range map[string]func(*lab){
		"dual control": func(l *lab) { l.openApproved(l.policyChange(fsm.Policy{DualControl: true}, false)) },
		"rule":         func(l *lab) { l.signedBy(l.ruleChange("k", 2, l.alice, l.bob), l.alice) },
	} {
		t.Run(name, func(t *testing.T) {
			l := ready(t, 1)
			l.must(l.alice, l.nodes[0], l.keyImport("k", 1))
			guard(l)
			test(t, l)
		})
	}
}

func TestAForeignVersionNeedsApprovals(t *testing.T) {
	forGuardedImports(t, func(t *testing.T, l *lab) {
		a := l.nodes[0]
		at := func(n byte) fsm.Body { return &fsm.KeyImportAt{Import: *l.nextImport(n)} }
		l.must(l.alice, a, l.keyImport("new", 9))
		l.refused(fsm.Unapproved, l.alice, a, l.nextImport(2))
		l.refused(fsm.Unapproved, l.alice, a, at(4))
		l.refused(fsm.Unapproved, a, a, l.nextImport(2)) // the host program

		o := l.signedBy(l.importPermit(l.alice, 4), l.alice)
		l.refused(fsm.Unapproved, l.alice, a, at(4))
		l.approve(o, l.bob)
		otherKey, otherNumber := l.nextImport(4), l.nextImport(4)
		otherKey.Import.Source[1], otherNumber.Version = 1, 5
		l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyImportAt{Import: *otherKey})
		l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyImportAt{Import: *otherNumber})
		l.refused(fsm.Unapproved, l.bob, a, at(4))
		l.must(l.alice, a, at(4))
		if l.row(o).Outcome != fsm.OutcomeSuccess {
			t.Error("the permit was not consumed")
		}

		l.refused(fsm.Unapproved, l.alice, a, at(2)) // a gap
		l.signedBy(l.importPermit(a, 2), l.alice, l.bob)
		l.self(a, at(2))
		l.refused(fsm.NotAllowed, a, a, l.openCommand(l.importPermit(newPerson("stranger"), 3), a))
	})
}

func TestAnApprovedPlaintextImportNeedsNoPermit(t *testing.T) {
	forGuardedImports(t, func(t *testing.T, l *lab) {
		a := l.nodes[0]
		o := l.importing("k", false)
		o.Import.Keys = []fsm.ImportedKey{{Version: 2, Source: dkek.Hash{2}}}
		l.signedBy(o, l.alice)
		l.refused(fsm.Unapproved, l.alice, a, l.nextImport(2))
		l.approve(o, l.bob)
		l.refused(fsm.Unapproved, l.bob, a, l.nextImport(2))
		l.must(l.alice, a, l.nextImport(2))
		l.refused(fsm.Unapproved, l.alice, a, l.nextImport(3))
	})
}

func TestAnImportPermitIsBoundToTheRule(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.must(l.alice, a, l.keyImport("k", 1))
	l.signedBy(l.importPermit(l.alice, 2), l.alice) // before there is a rule
	l.signedBy(l.ruleChange("k", 2, l.alice, l.bob), l.alice)
	l.refused(fsm.Unapproved, l.alice, a, l.nextImport(2))

	withoutRule := l.importPermit(l.alice, 2)
	withoutRule.Rule = nil
	if l.apply(l.as(a, a, l.openCommand(withoutRule, a))).Err == nil {
		t.Error("a permit was opened without the key's rule")
	}
}

func TestVersion13ImportsWithoutAPermit(t *testing.T) {
	l, a := labAtVersion(t, 13)
	l.report(a, "node-a-device")
	l.createDKEK(1)
	l.must(l.alice, a, l.keyImport("k", 1))
	l.signedBy(l.ruleChange("k", 2, l.alice, l.bob), l.alice)
	l.must(l.alice, a, l.nextImport(2))
	if l.apply(l.as(a, a, l.openCommand(l.importPermit(l.alice, 3), a))).Err == nil {
		t.Error("version 13 accepts a permit for an import")
	}
	l.self(a, &fsm.VersionRaise{Version: 14})
	l.refused(fsm.Unapproved, l.alice, a, l.nextImport(3))
}
