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
	before := l.parsed()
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
	digest := before.Machine.Digest()
	now, added, err := before.WithSignedChanges(later, a.id)
	if err != nil {
		t.Fatal(err)
	}
	row, _ := now.Machine.State().Cluster()
	member, _ := now.Machine.State().Member(b.id)
	if len(added.Governs) != 1 || len(added.Rotations) != 2 || row.Policy.Copies != 2 || row.Operators.Approvals != 2 ||
		now.Sets[len(now.Sets)-1].Digest() != row.Operators.Digest() || member.Fingerprint != l.nodes[1].fingerprint() {
		t.Errorf("added %d and %d, cluster %+v, member %+v", len(added.Governs), len(added.Rotations), row, member)
	}
	if before.Machine.Digest() != digest || len(before.Sets) != 1 {
		t.Error("the backup itself was changed")
	}
	twin, _, err := before.WithSignedChanges(added, a.id)
	if err != nil || twin.Machine.Digest() != now.Machine.Digest() {
		t.Errorf("another node gets another state: %v", err)
	}
	if _, again, err := now.WithSignedChanges(later, a.id); err != nil || len(again.Governs)+len(again.Rotations) != 0 {
		t.Errorf("what it has already is added again: %+v, %v", again, err)
	}
	var snapshot bytes.Buffer
	if _, err := now.Machine.State().Snapshot().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	if err := fsm.New().Restore(&snapshot); err != nil {
		t.Error(err)
	}
}

// No change counts that the operators or the key before it have not signed.
func TestABackupFollowsNoForgedChange(t *testing.T) {
	l := ready(t, 2)
	a, b := l.nodes[0], l.nodes[1]
	before := l.parsed()
	l.govern(2, l.alice, l.bob)
	good := fsm.SignedChangesOf(l.machine.State())
	follow := func(change func(*fsm.OperatorSetRecord)) error {
		record := good.Governs[0]
		change(&record)
		_, _, err := before.WithSignedChanges(&fsm.SignedChanges{Governs: []fsm.OperatorSetRecord{record}}, a.id)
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
	if _, _, err := l.parsed().WithSignedChanges(&fsm.SignedChanges{Governs: []fsm.OperatorSetRecord{fork2}}, a.id); !errors.As(err, &refused) ||
		refused.Code != fsm.Conflict {
		t.Errorf("a fork of the chain: %v", err)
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
		now, added, err := before.WithSignedChanges(&fsm.SignedChanges{Rotations: []fsm.Signed{signed}}, a.id)
		if err != nil || len(added.Rotations) != 0 || now.Machine.Digest() != before.Machine.Digest() {
			t.Errorf("a rotation %s: %+v, %v", name, added, err)
		}
	}
}
