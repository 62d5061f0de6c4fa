package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// importing returns the import of the key that keyImport gives for the mark 7.
func (l *lab) importing(name string, alone bool) *fsm.CeremonyRequest {
	o := l.aboutKey(fsm.CeremonyKeyImport, name)
	o.Import = &fsm.ImportTerms{
		Name: name, Type: hsm.AES256, Keys: []fsm.ImportedKey{{Version: 1, Source: dkek.Hash{7}}}, By: l.alice.fingerprint(), Alone: alone,
	}
	l.addRecipients(o, l.nodes[0])
	return o
}

// withShares makes an import take the shares in force.
func (l *lab) withShares(o *fsm.CeremonyRequest) *fsm.CeremonyRequest {
	row, _ := l.machine.State().Cluster()
	o.Source = row.Proven
	l.addRecipients(o, l.nodes[0])
	return o
}

func gathers(l *lab, o *fsm.CeremonyRequest, from person) *fsm.Release {
	return &fsm.Release{Ceremony: o.Ceremony, Holder: from.id, Recipient: l.nodes[0].id, Purpose: fsm.ReleaseGather,
		KeyHash: l.recipient(o, l.nodes[0]).KeyHash()}
}

func TestAnImportWithoutApprovalsGetsNoShare(t *testing.T) {
	l := ready(t, 3)
	a, b := l.nodes[0], l.nodes[1]
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.withShares(l.importing("k", true)), a))
	o := l.importing("k", true)
	l.self(a, l.openCommand(o, a))
	if l.row(o).Approved == 0 {
		t.Error("it waits for approvals")
	}
	l.refused(fsm.WrongState, b, b, gathers(l, o, b))
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess))
	l.must(l.alice, a, l.keyImport("k", 7))
	l.self(a, l.close(o, a, fsm.OutcomeSuccess))
}

func TestAnImportTakesSharesAfterItsApprovals(t *testing.T) {
	l := ready(t, 3)
	a, b := l.nodes[0], l.nodes[1]
	o := l.withShares(l.importing("k", false))
	l.self(a, l.openCommand(o, a))
	l.refused(fsm.WrongState, b, b, gathers(l, o, b))
	l.approve(o, l.alice)
	l.self(b, gathers(l, o, b))
	l.must(l.alice, a, l.keyImport("k", 8)) // another key
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess))
	l.self(a, l.close(o, a, fsm.OutcomeFailed))
	if row, _ := l.machine.State().Cluster(); row.ReshareDue == "" {
		t.Error("no reshare is due")
	}
}

// Whoever imports a key knows it, so nobody does it alone where one person is not enough.
func TestWhoCannotImportAlone(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	byStranger := l.importing("k", true)
	byStranger.Import.By = newPerson("stranger").fingerprint()
	l.refused(fsm.NotAllowed, a, a, l.openCommand(byStranger, a))

	before := l.importing("ruled", true)
	l.self(a, l.openCommand(before, a))
	l.signedBy(l.ruleChange("ruled", 1, l.bob), l.alice)
	l.wantOutcome(before, fsm.OutcomeVoid)
	l.refused(fsm.Conflict, a, a, l.openCommand(l.importing("ruled", true), a))
	if o := l.signedBy(l.importing("ruled", false), l.alice); l.row(o).Approved != 0 {
		t.Error("the operators are enough, without the rule's approver")
	}

	l.openApproved(l.policyChange(fsm.Policy{DualControl: true}, false)) // both operators from now on
	l.refused(fsm.Conflict, a, a, l.openCommand(l.importing("k", true), a))
	if o := l.signedBy(l.importing("ruled", false), l.bob); l.row(o).Approved != 0 {
		t.Error("the rule's approver is enough, without the operators")
	}
}

func TestImportsThatAreMalformed(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	for _, keys := range [][]fsm.ImportedKey{
		{},
		{{Version: 0, Source: dkek.Hash{1}}},
		{{Version: 1}},
		{{Version: fsm.MaxKeyVersionNumber + 1, Source: dkek.Hash{1}}},
		{{Version: 2, Source: dkek.Hash{1}}, {Version: 1, Source: dkek.Hash{2}}},
		{{Version: 1, Source: dkek.Hash{1}}, {Version: 2, Source: dkek.Hash{1}}},
	} {
		o := l.importing("k", true)
		o.Import.Keys = keys
		l.refused(fsm.BadRequest, a, a, l.openCommand(o, a))
	}
}
