package fsm

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Restoring a backup as it is would undo the changes made since, and so could reinstate a removed
// operator, a replaced node key or a removed client. Nodes therefore record such changes outside
// their Raft logs, and reapply them to the backup before it is restored, with
// [Backup.WithSignedChanges] and [Backup.WithoutClients]. Both return a modified copy of the backup.

// SignedChanges holds the changes that carry their own signatures, and can therefore be verified and
// reapplied to an older backup by [Backup.WithSignedChanges].
type SignedChanges struct {
	// Governs lists changes of the operators and the policy, oldest first. Only two fields of each record
	// are used: Open, which is the encoded ceremony request, and Approvals.
	Governs []OperatorSetRecord `cbor:"1,keyasint,omitempty"`

	// Rotations lists rotations of node keys, oldest first. Each is a [RotateStatement] that was
	// signed with the old key.
	Rotations []Signed `cbor:"2,keyasint,omitempty"`
}

// SignedChangesOf returns all signed changes that v retains.
func SignedChangesOf(v *View) *SignedChanges {
	changes := &SignedChanges{}
	for record := range v.OperatorChanges(2) { // set 1 was created with the cluster, and is not a change
		changes.Governs = append(changes.Governs, *record)
	}
	for change := range v.MemberChanges(0 /* from the oldest */) {
		if change.Action == MemberChangeRotate && change.Signed != nil {
			changes.Rotations = append(changes.Rotations, *change.Signed)
		}
	}
	return changes
}

// ParseSignedChanges decodes the output of [SignedChanges.Encode]. It does not verify signatures.
func ParseSignedChanges(content []byte) (*SignedChanges, error) {
	var changes SignedChanges
	if err := unmarshalCanonical(content, &changes); err != nil {
		return nil, fmt.Errorf(
			"fsm: cannot decode the changes made after the backup (their record may be corrupt): %w", err)
	}
	return &changes, nil
}

// Encode returns the deterministic CBOR encoding of the changes.
func (c *SignedChanges) Encode() ([]byte, error) { return marshalCanonical(c) }

// WithSignedChanges returns a copy of the backup with changes applied, and the subset of changes
// that took effect. The audit records of these changes are attributed to restoringNode.
//
// Changes that the backup already contains are skipped. A rotation is also skipped unless it is
// valid and was signed with the member's current key. An operator change that was not approved by
// the preceding operator set, or that conflicts with the backup, is an error.
//
// The operators who approve a restore sign the digest of the resulting state, so their approval
// covers these changes too.
func (b *Backup) WithSignedChanges(changes *SignedChanges, restoringNode dkek.NodeID) (*Backup, *SignedChanges, error) {
	t := b.newTxnAs(restoringNode)
	applied := &SignedChanges{}
	updated := *b
	updated.Sets = slices.Clip(b.Sets) // appending must not write to the array of b.Sets

	for _, rotation := range changes.Rotations {
		replayed := t.tryReplayRotation(rotation)
		if replayed {
			applied.Rotations = append(applied.Rotations, rotation)
		}
	}
	for _, record := range changes.Governs {
		set, err := t.replayOperatorChange(record.Open, record.Approvals)
		if err != nil {
			return nil, nil, fmt.Errorf("fsm: cannot update the backup to operator set %d: %w",
				t.cluster().Operators.Number+1, err)
		}
		if set != nil {
			updated.Sets = append(updated.Sets, *set)
			applied.Governs = append(applied.Governs, record)
		}
	}
	return updated.withCommitted(t), applied, nil
}

// tryReplayRotation applies a signed [RotateStatement] and reports whether it did. It changes nothing
// unless the statement was signed with the current key of a member of this cluster, and the new key
// is valid and unused.
func (t *txn) tryReplayRotation(signed Signed) bool {
	// The statement names the member whose key is needed to verify it.
	var statement RotateStatement
	if err := signed.decodeUnverified(&statement); err != nil {
		return false
	}
	m, ok := t.Member(statement.Node)
	if !ok || statement.Cluster != t.cluster().ID || statement.Old != m.Fingerprint {
		return false
	}
	if err := signed.verifyAndDecode(DomainRotate, m.Public, &statement); err != nil {
		return false
	}

	newFingerprint, err := validateIdentityKey(statement.Public)
	if err != nil || t.checkIdentityUnused(newFingerprint) != nil {
		return false
	}
	t.rotateMemberKey(m, newFingerprint, statement.Public, signed)
	return true
}

// rotateMemberKey replaces the node key of m with the given public key and its fingerprint. signed is
// the [RotateStatement], which the caller must have verified.
func (t *txn) rotateMemberKey(m *Member, fingerprint dkek.Fingerprint, public []byte, signed Signed) {
	updated := *m
	updated.Public, updated.Fingerprint = public, fingerprint
	updated.Former = m.Fingerprint // commands that m proposed under its old key may still be in flight
	t.putRow(&updated)
	t.appendMemberChange(MemberChange{
		Action:      MemberChangeRotate,
		Node:        m.ID,
		Fingerprint: fingerprint,
		Public:      public,
		Signed:      &signed,
	})
	t.audit("member rotate-key", m.Name, fingerprint.String(),
		updated.auditAttrs().with("former_fingerprint", m.Fingerprint.String()))
}

// replayOperatorChange applies an approved change of the operators or the policy to a backup's
// state, and returns the new operator set. It returns nil, nil if the state already has the change.
func (t *txn) replayOperatorChange(encodedReq []byte, approvals []Approval) (*OperatorSet, *Error) {
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil {
		return nil, err
	}

	// req.Govern identifies the operator set that approved the request, say set 4. If the backup is already
	// at set 5 or later, there is nothing to apply, provided that this very request installed its set 5. If
	// a different request did, the backup's history has diverged from the one being replayed.
	if req.Govern.Number < t.cluster().Operators.Number {
		for successor := range t.OperatorChanges(req.Govern.Number + 1) {
			if !bytes.Equal(successor.Open, encodedReq) {
				return nil, refuse(Conflict,
					"the backup has different operators or a different policy for operator set %d: "+
						"check that this is the right backup", successor.Number)
			}
			return nil, nil // only the immediate successor is compared
		}
	}

	if req.Proposal != nil { // if it is nil, applyOperatorChange fails
		if err := req.Proposal.Policy.validate(); err != nil {
			return nil, err
		}
	}
	if err := t.applyOperatorChange(encodedReq, approvals); err != nil {
		return nil, err
	}
	if req.Proposal.hasRequireAuditField() && t.clusterVersion() < requireAuditSince {
		// The change uses Policy.RequireAudit, but the backup's command version predates that setting. At
		// that version, the restored cluster would refuse any proposal to turn the setting off again, so
		// the version is raised.
		t.updateCluster(func(c *Cluster) { c.Version = requireAuditSince })
		// The new version also has a table of removed clients. Populate it from the audit records, as an
		// ordinary upgrade does.
		t.backfillRemovedClients()
	}

	set := t.cluster().Operators
	t.audit("ceremony follow", req.Ceremony.String(),
		fmt.Sprintf("operator set %d, which came after the backup", set.Number), t.ceremonyAttrs(encodedReq))
	return &set, nil
}

// applyOperatorChange verifies that enough of the current operators have approved the encoded
// ceremony request, and installs the operators and the policy that it proposes. It is used both for
// a ceremony that receives its last approval and for a change that is reapplied to a backup.
func (t *txn) applyOperatorChange(encodedReq []byte, approvals []Approval) *Error {
	oldSet := t.cluster().Operators
	newSet, proposal, err := verifyOperatorChange(oldSet, encodedReq, approvals)
	if err != nil {
		return err
	}
	if err := t.checkOperatorsNotMembers(proposal.Operators); err != nil {
		return err
	}

	t.putRow(&OperatorSetRecord{
		Number:    newSet.Number,
		Previous:  oldSet.Digest(),
		Digest:    newSet.Digest(),
		Set:       newSet,
		Policy:    proposal.Policy,
		Open:      encodedReq,
		Approvals: approvals,
	})
	enablesDualControl := proposal.Policy.DualControl && !t.DualControl()
	t.updateCluster(func(cluster *Cluster) { cluster.Operators, cluster.Policy = newSet, proposal.Policy })
	t.auditOperatorChange(encodedReq, approvals)

	if proposal.EndsRebuild {
		// A rebuilt cluster inherits records, such as removed clients, from the cluster that it replaces.
		// They take effect when the operators declare the rebuild complete.
		t.enactInheritance()
	}
	if enablesDualControl {
		t.onDualControlEnabled() // revokes all join tokens and postpones pending deletions
	}
	t.removeOperatorKeyClients(proposal.Operators) // a key cannot be both a client's and an operator's
	t.revokeOrphanedTokens()                       // the join tokens whose creators are no longer operators
	return nil
}

// WithoutClients returns a copy of the backup without the given clients, which were removed after
// the backup was made. The audit records of the removals are attributed to restoringNode.
//
// From command version 13 on, the state remembers removed clients (see [RemovedClient]). A given
// client may be missing from the backup, for example because it was added later. The copy then records
// its removal all the same.
func (b *Backup) WithoutClients(removed []dkek.Fingerprint, restoringNode dkek.NodeID) *Backup {
	t := b.newTxnAs(restoringNode)
	for _, fingerprint := range removed {
		if client, ok := t.Client(fingerprint); ok {
			t.removeClient(client, "it was removed after the backup")
			continue
		}
		if _, recorded := getRow[*RemovedClient](&t.View, TableRemovedClients, string(fingerprint[:])); !recorded {
			t.recordRemovedClient(&RemovedClient{Fingerprint: fingerprint, Index: t.logIndex})
		}
	}
	return b.withCommitted(t)
}

// newTxnAs starts a transaction on the backup's state, with node as the actor in its audit records.
func (b *Backup) newTxnAs(node dkek.NodeID) *txn {
	view := b.Machine.State()
	actor := Actor{Node: node}
	if m, ok := view.Member(node); ok {
		actor.Who = m.Fingerprint
	}
	return newTxn(view, view.Index(), Command{Header: Header{Actor: actor}})
}

// withCommitted commits t, and returns a copy of the backup that has the resulting state.
func (b *Backup) withCommitted(t *txn) *Backup {
	updated := *b
	updated.Machine = New()
	updated.Machine.view.Store(t.commit())
	return &updated
}
