package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// An existing DKEK is dealt by the nodes that are given its share files, not by all
// holders. If its check value is known, a report of another value is refused.
func TestImportStepByStep(t *testing.T) {
	l := newLab(t)
	l.init(fsm.Policy{})
	l.join("node-b")
	l.join("node-c")
	a := l.nodes[0]
	o := l.open(fsm.CeremonyCreate, a)
	o.Plan = l.plan(nil, 2, l.nodes...)
	o.Plan.Origin, o.Plan.Dealers, o.Plan.KCV, o.Files = dkek.Imported, o.Plan.Holders[1:], labKCV, []int{1, 2}
	l.addRecipients(o, l.nodes...)
	l.openApproved(o)
	l.deal(o)
	s, _ := l.machine.State().Sharing(1, 1)
	if s.Status != fsm.SharingStaged || s.KCV != labKCV || len(s.Dealings) != 2 {
		t.Fatalf("the sharing is %s, %d dealings, check value %v", s.Status, len(s.Dealings), s.KCV)
	}
	other := labKCV
	other[0]++
	l.refused(fsm.Conflict, a, a, l.proof(o, s, a, dkek.ProofQuorums(o.Plan)[0], other))
	l.prove(o)
	l.self(a, l.close(o, a, fsm.OutcomeSuccess))
	proven, ok := l.machine.State().ProvenSharing()
	if !ok || proven.Plan.Origin != dkek.Imported || proven.KCV != labKCV {
		t.Fatalf("proven: %v, %+v", ok, proven)
	}
	again := l.open(fsm.CeremonyCreate, a)
	again.Plan = l.plan(nil, 2, l.nodes...)
	again.Plan.Origin, again.Files = dkek.Imported, []int{1, 1, 1}
	l.addRecipients(again, l.nodes...)
	l.refused(fsm.WrongState, a, a, l.openCommand(again, a))
}

// Shares that cancel each other out give the same check value in every device, but it
// proves nothing.
func TestADKEKOfZerosIsNotProven(t *testing.T) {
	l := newLab(t)
	l.init(fsm.Policy{})
	l.join("node-b")
	a := l.nodes[0]
	o := l.open(fsm.CeremonyCreate, a)
	o.Plan = l.plan(nil, 2, l.nodes...)
	o.Plan.Origin, o.Files = dkek.Imported, []int{1, 1}
	l.addRecipients(o, l.nodes...)
	l.openApproved(o)
	l.deal(o)
	s, _ := l.machine.State().Sharing(1, 1)
	l.refused(fsm.Conflict, a, a, l.proof(o, s, a, dkek.ProofQuorums(o.Plan)[0], dkek.KCVOf(secret.New(dkek.Size))))
	l.prove(o)
}
