package fsm

import (
	"bytes"
	"crypto/sha256"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
)

// Restoring a backup as it is would undo the changes made since, and so could reinstate a removed
// operator, a replaced node key or a removed client. Nodes therefore record such changes outside
// their Raft logs, and a restore passes them to [Merge].

// SignedChanges holds the changes that carry their own signatures, and can therefore be verified and
// reapplied to an older state; see [MergeOptions.Changes].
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

// replayOperatorChange applies an approved change of the operators or the policy that follows the state's current set.
func (t *txn) replayOperatorChange(encodedReq []byte, approvals []Approval) *Error {
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil {
		return err
	}
	if req.Proposal != nil { // if it is nil, applyOperatorChange fails
		if err := req.Proposal.Policy.validate(); err != nil {
			return err
		}
	}
	if err := t.applyOperatorChange(encodedReq, approvals); err != nil {
		return err
	}
	t.audit("ceremony follow", req.Ceremony.String(),
		fmt.Sprintf("operator set %d, which came after the backup", t.cluster().Operators.Number),
		t.ceremonyAttrs(encodedReq))
	return nil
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

// BackupDigest returns a hash of everything in the state that a backup should preserve. To find out
// whether a backup is out of date, compare the digest of its state with that of the current state.
// Elections and routine checks do not change the digest. Nor do key operations, except each time that an
// AES version has encrypted another 2^30 messages.
//
// The state maintains a checksum of each table, the sum of the hashes of its rows ([tableSum]). The
// digest is a hash of those checksums, so its cost does not depend on the number of keys. A table is
// included unless the code below excludes it, so that new tables are covered by default.
//
// The digest is computed on demand and is not replicated. It is therefore available at every command
// version, and also from the state of a [BackupSummary].
func (v *View) BackupDigest() dkek.Hash {
	digest := sha256.New()
	var scratch bytes.Buffer
	for table := TableCluster; table <= lastTable; table++ {
		sum := v.meta.Sums[table]
		switch table {
		case TableRequests, TableAudit:
			continue // only history: the results of recent requests, and the audit log
		case TableCoverage, TableAborts:
			continue // which keys and leftover objects the devices hold; a restore provisions devices anew
		case TableMembers:
			// Recompute the checksum without Member.Share. That field is a report on the health of the
			// member's share, which routine checks update.
			sum = tableSum{}
			for m := range v.Members() {
				member := *m
				member.Share = nil
				sum.add(hashRow(&member, &scratch))
			}
		case TableCeremonies:
			sum = v.approvedCeremoniesSum(&scratch)
		case TableEncryptions:
			sum = tableSum{}
			for c := range v.HighEncryptionCounts() {
				sum.add(hashRow(&EncryptionCount{Key: c.Key, N: c.N, Count: c.Count / WarnAtEncryptions}, &scratch))
			}
		}
		// Omit empty tables. A later release that adds a table then computes the same digest as this
		// release, as long as the new table is empty.
		if sum != (tableSum{}) {
			fmt.Fprintf(digest, "%d %x\n", table, sum)
		}
	}
	return dkek.Hash(digest.Sum(nil))
}

// approvedCeremoniesSum returns a checksum that changes with each step of an approved ceremony. Such
// ceremonies record, for example, who received a share of the DKEK. Ceremonies that only permit a key
// operation are ignored.
//
// The rows of closed ceremonies are not hashed. The state retains a limited number of ceremonies, so a
// request for a key operation can evict a closed one, which would change the checksum. Instead, the
// checksum includes the log index at which an approved ceremony was last closed.
func (v *View) approvedCeremoniesSum(scratch *bytes.Buffer) tableSum {
	var sum tableSum
	var lastClosedIndex uint64
	for c := range v.CeremoniesExceptKeyUses() {
		// c.Approved and c.Closed are log indexes, which are 0 until the event has happened.
		if c.Approved == 0 {
			continue
		}
		lastClosedIndex = max(lastClosedIndex, c.Closed)
		if c.Closed == 0 {
			sum.add(hashRow(c, scratch))
		}
	}
	sum[0] += lastClosedIndex // sum is a 256-bit number, and sum[0] its least significant word
	return sum
}
