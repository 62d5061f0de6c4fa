package fsm

import (
	"bytes"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
)

// SignedChanges is what operators and members signed after a backup was made: changes of the operators
// and the policy, and rotations of members' keys. With it, a restored cluster does not go back to
// operators, rules and keys that were replaced. [Backup.WithSignedChanges] checks every signature.
type SignedChanges struct {
	Governs   []OperatorSetRecord `cbor:"1,keyasint,omitempty"` // only Open and Approvals count
	Rotations []Signed            `cbor:"2,keyasint,omitempty"` // each a [RotateStatement] under the old key
}

// SignedChangesOf returns all such changes that a state remembers.
func SignedChangesOf(v *View) *SignedChanges {
	later := &SignedChanges{}
	for record := range v.OperatorChanges(2) { // the first set comes with the cluster
		later.Governs = append(later.Governs, *record)
	}
	for c := range v.MemberChanges(0) {
		if c.Action == MemberChangeRotate && c.Signed != nil {
			later.Rotations = append(later.Rotations, *c.Signed)
		}
	}
	return later
}

// ParseSignedChanges reads what [Later.Encode] wrote. It checks no signature.
func ParseSignedChanges(content []byte) (*SignedChanges, error) {
	var later SignedChanges
	if err := unmarshalCanonical(content, &later); err != nil {
		return nil, fmt.Errorf("fsm: later changes: %w", err)
	}
	return &later, nil
}

// Encode returns the deterministic CBOR of the changes.
func (l *SignedChanges) Encode() ([]byte, error) { return marshalCanonical(l) }

// WithSignedChanges returns the backup as it is after later changes, and which of them the backup did not
// have. Changes that it has already are left out, and so are rotations that do not start
// from the key of a member in it. The backup itself is not changed. Each set of operators must be signed by the set
// before it, and each key by the key before it. by is the node that restores, for the audit.
//
// Operators who approve a restore sign the digest of the state, and with it these changes.
func (b *Backup) WithSignedChanges(later *SignedChanges, by dkek.NodeID) (*Backup, *SignedChanges, error) {
	t := b.newTxnAs(by)
	next, added := *b, &SignedChanges{}
	next.Sets = b.Sets[:len(b.Sets):len(b.Sets)]
	for _, signed := range later.Rotations {
		if t.tryReplayRotation(signed) {
			added.Rotations = append(added.Rotations, signed)
		}
	}
	for _, record := range later.Governs {
		set, err := t.replayOperatorChange(record.Open, record.Approvals)
		if err != nil {
			return nil, nil, fmt.Errorf("fsm: follow: operator set %d: %w", t.cluster().Operators.Number+1, err)
		}
		if set != nil {
			next.Sets, added.Governs = append(next.Sets, *set), append(added.Governs, record)
		}
	}
	return next.withCommitted(t), added, nil
}

// tryReplayRotation gives a member the key that its present key has signed. It returns false for
// anything else, which changes nothing.
func (t *txn) tryReplayRotation(signed Signed) bool {
	var s RotateStatement
	if signed.decodeUnverified(&s) != nil {
		return false
	}
	m, ok := t.Member(s.Node)
	if !ok || s.Cluster != t.cluster().ID || s.Old != m.Fingerprint || signed.verifyAndDecode(DomainRotate, m.Public, &s) != nil {
		return false
	}
	fingerprint, err := validateIdentityKey(s.Public)
	if err != nil || t.checkIdentityUnused(fingerprint) != nil {
		return false
	}
	t.rotateMemberKey(m, fingerprint, s.Public, signed)
	return true
}

// rotateMemberKey gives a member a new key.
func (t *txn) rotateMemberKey(m *Member, fingerprint dkek.Fingerprint, public []byte, signed Signed) {
	next := *m
	next.Public, next.Fingerprint, next.Former = public, fingerprint, m.Fingerprint
	t.putRow(&next)
	t.appendMemberChange(MemberChange{Action: MemberChangeRotate, Node: m.ID, Fingerprint: fingerprint, Public: public, Signed: &signed})
	t.audit("member rotate-key", m.Name, fingerprint.String(), next.auditAttrs().with("former_fingerprint", m.Fingerprint.String()))
}

// replayOperatorChange puts the operators and the policy of an approved Open in force. It returns nil for
// a change that the state has already.
func (t *txn) replayOperatorChange(open []byte, approvals []Approval) (*OperatorSet, *Error) {
	o, err := parseCeremonyRequest(open)
	if err != nil {
		return nil, err
	}
	if o.Govern.Number < t.cluster().Operators.Number {
		for known := range t.OperatorChanges(o.Govern.Number + 1) {
			if !bytes.Equal(known.Open, open) {
				return nil, refuse(Conflict, "the backup has another operator set %d, or another policy with it", known.Number)
			}
			return nil, nil
		}
	}
	if o.Proposal != nil {
		if err := o.Proposal.Policy.validate(); err != nil {
			return nil, err
		}
	}
	if err := t.applyOperatorChange(open, approvals); err != nil {
		return nil, err
	}
	if o.Proposal.hasRequireAuditField() && t.clusterVersion() < RequireAuditSince {
		// The backup is from before the upgrade. At its command version, the state would refuse the proposal that
		// turns required auditing off.
		t.updateCluster(func(c *Cluster) { c.Version = RequireAuditSince })
		t.backfillRemovedClients()
	}
	set := t.cluster().Operators
	t.audit("ceremony follow", o.Ceremony.String(), fmt.Sprintf("operator set %d, which came after the backup", set.Number),
		t.ceremonyAttrs(open))
	return &set, nil
}

// applyOperatorChange puts the operators and the policy of an Open in force, if enough of the present
// operators have signed it.
func (t *txn) applyOperatorChange(open []byte, approvals []Approval) *Error {
	former := t.cluster().Operators
	set, proposal, err := verifyOperatorChange(former, open, approvals)
	if err != nil {
		return err
	}
	if err := t.checkOperatorsNotMembers(proposal.Operators); err != nil {
		return err
	}
	t.putRow(&OperatorSetRecord{
		Number: set.Number, Previous: former.Digest(), Digest: set.Digest(), Set: set,
		Policy: proposal.Policy, Open: open, Approvals: approvals,
	})
	begins := proposal.Policy.DualControl && !t.DualControl()
	t.updateCluster(func(cluster *Cluster) { cluster.Operators, cluster.Policy = set, proposal.Policy })
	t.auditOperatorChange(open, approvals)
	if begins {
		t.onDualControlEnabled()
	}
	t.removeOperatorKeyClients(proposal.Operators)
	t.revokeOrphanedTokens()
	return nil
}

// WithoutClients returns the backup without clients that were removed after it was made. It does not change the
// backup itself. From command version 13, it also records the removal of the clients that were added after the backup.
// by is the node that restores, for the audit.
func (b *Backup) WithoutClients(removed []dkek.Fingerprint, by dkek.NodeID) *Backup {
	t := b.newTxnAs(by)
	for _, f := range removed {
		if c, ok := t.Client(f); ok {
			t.removeClient(c, "it was removed after the backup")
		} else if _, recorded := getRow[*RemovedClient](&t.View, TableRemovedClients, string(f[:])); !recorded {
			t.recordRemovedClient(&RemovedClient{Fingerprint: f, Index: t.logIndex})
		}
	}
	return b.withCommitted(t)
}

// newTxnAs begins a change of the backup's state in the name of a node.
func (b *Backup) newTxnAs(node dkek.NodeID) *txn {
	view := b.Machine.State()
	actor := Actor{Node: node}
	if m, ok := view.Member(node); ok {
		actor.Who = m.Fingerprint
	}
	return newTxn(view, view.Index(), Command{Header: Header{Actor: actor}})
}

// withCommitted returns a copy of the backup with the state that t has made.
func (b *Backup) withCommitted(t *txn) *Backup {
	next := *b
	next.Machine = New()
	next.Machine.view.Store(t.commit())
	return &next
}
