package fsm_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// parsed returns a backup of the lab's state.
func (l *lab) parsed() *fsm.Backup {
	l.t.Helper()
	b, err := fsm.ReadBackup(bytes.NewReader(l.backedUp(l.nodes[0])))
	if err != nil {
		l.t.Fatal(err)
	}
	return b
}

// A backup that follows later changes has the operators, the policy and the keys in force.
func TestABackupFollowsLaterChanges(t *testing.T) {
	l := ready(t, 2)
	a, b := l.nodes[0], l.nodes[1]
	before := l.machine.State()
	o := l.open(fsm.CeremonyOperatorChange, a)
	o.Proposal = &fsm.Proposal{Operators: operators(l.alice, l.bob), Approvals: 2, Policy: fsm.Policy{Copies: 2}}
	l.openApproved(o)
	l.rotateKey(b, "second")
	l.rotateKey(l.nodes[1], "third")
	encoded, err := fsm.SignedChangesOf(l.machine.State()).Encode()
	if err != nil {
		t.Fatal(err)
	}
	later, err := fsm.ParseSignedChanges(encoded)
	if err != nil {
		t.Fatal(err)
	}
	digest, options := before.Digest(), fsm.MergeOptions{Changes: *later}
	now, _ := mustMerge(t, before, options)
	row, _ := now.Cluster()
	member, _ := now.Member(b.id)
	if row.Policy.Copies != 2 || row.Operators.Approvals != 2 || member.Fingerprint != l.nodes[1].fingerprint() {
		t.Errorf("cluster %+v, member %+v", row, member)
	}
	if before.Digest() != digest {
		t.Error("the base itself was changed")
	}
	if again, _ := mustMerge(t, now, options); again != now {
		t.Error("what it has already is added again")
	}
}

// No change counts that the operators or the key before it have not signed.
func TestABackupFollowsNoForgedChange(t *testing.T) {
	l := ready(t, 2)
	a, b := l.nodes[0], l.nodes[1]
	before := l.parsed()
	base := before.Machine.State()
	l.govern(2, l.alice, l.bob)
	good := fsm.SignedChangesOf(l.machine.State())
	follow := func(change func(*fsm.OperatorSetRecord)) error {
		record := good.Governs[0]
		change(&record)
		changes := fsm.SignedChanges{Governs: []fsm.OperatorSetRecord{record}}
		_, _, err := fsm.Merge(base, nil, fsm.MergeOptions{Changes: changes})
		return err
	}
	if err := follow(func(*fsm.OperatorSetRecord) {}); err != nil {
		t.Fatal(err)
	}
	var refused *fsm.Error
	if err := follow(func(r *fsm.OperatorSetRecord) { r.Approvals = nil }); !errors.As(err, &refused) {
		t.Errorf("without approvals: %v", err)
	}
	other := l.open(fsm.CeremonyOperatorChange, a)
	other.Govern, other.Proposal = before.Sets[0].Ref(), &fsm.Proposal{Operators: operators(l.alice), Approvals: 1}
	fork, err := fsm.EncodeCeremonyRequest(other)
	if err != nil {
		t.Fatal(err)
	}
	if err := follow(func(r *fsm.OperatorSetRecord) { r.Open = fork }); !errors.As(err, &refused) {
		t.Errorf("another set under the same approvals: %v", err)
	}
	// A later backup knows which set followed, and takes no other one in its place.
	fork2 := fsm.OperatorSetRecord{Open: fork, Approvals: []fsm.Approval{l.approval(other, l.alice, fsm.DomainApproval)}}
	forked := fsm.MergeOptions{Changes: fsm.SignedChanges{Governs: []fsm.OperatorSetRecord{fork2}}}
	merged, report := mustMerge(t, l.machine.State(), forked)
	wantEffects(t, report, string(fsm.MergeOperatorsForked)+" 2")
	if merged != l.machine.State() {
		t.Error("a fork of the chain has changed the state")
	}
	next := newPerson("next")
	for name, signed := range map[string]fsm.Signed{
		"signed by another member": l.sign(a, fsm.DomainRotate, &fsm.RotateStatement{Cluster: cluster, Node: b.id, Old: b.fingerprint(), Public: next.public}),
		"of another cluster": l.sign(b, fsm.DomainRotate,
			&fsm.RotateStatement{Cluster: [16]byte{9}, Node: b.id, Old: b.fingerprint(), Public: next.public}),
		"of another node": l.sign(b, fsm.DomainRotate, &fsm.RotateStatement{Cluster: cluster, Node: a.id, Old: b.fingerprint(), Public: next.public}),
		"to an operator's key": l.sign(b, fsm.DomainRotate,
			&fsm.RotateStatement{Cluster: cluster, Node: b.id, Old: b.fingerprint(), Public: l.alice.public}),
	} {
		now, report := mustMerge(t, base, fsm.MergeOptions{Changes: fsm.SignedChanges{Rotations: []fsm.Signed{signed}}})
		if now != base {
			t.Errorf("a rotation %s: %+v", name, report)
		}
	}
}
