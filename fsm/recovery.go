package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Recover is the command that starts a new incarnation of the cluster. It serves both a recovery, in
// which the surviving members continue without the lost ones, and a restore from a backup. Its main
// effects are:
//
//   - The lost members are removed, even where [MemberRemove] would be refused.
//   - Open ceremonies are voided.
//   - A key that a device generated in an earlier incarnation, and that was not committed, can no
//     longer be committed or aborted.
//   - The log time is reset to the time of this command.
//
// A single member must not be able to do this, or a node that joined with a stolen join token could
// remove all the others. The command therefore carries a [RecoverStatement] that the operators have
// signed. It must be proposed by the node that the statement names, on its own behalf or on that of
// an operator.
//
// Normally the command is not appended to a log. Instead, each node that restarts from the recovered
// state applies it directly to that state. The exception is a cluster that stays on the log of a host
// program ([Cluster.Hosted]), which restarts that log itself. There the command is a log entry.
type Recover struct {
	// Statement is the encoded [RecoverStatement], exactly as it was signed.
	Statement []byte `cbor:"1,keyasint"`

	// Approvals are the operators' signatures of Statement, in the signature domain [DomainRecover].
	// Prehashed signatures are accepted at every command version, but builds that predate
	// [PrehashedSince] reject them.
	Approvals []Approval `cbor:"2,keyasint"`

	// Sharing is the sharing whose hash is in [RestoreTerms.Sharing], as encoded by [EncodeSharings].
	// It must be empty if the statement names no sharing.
	Sharing []byte `cbor:"3,keyasint,omitempty"`
}

// A RecoverStatement is what the operators sign to authorise a [Recover]. It is valid for one state
// only. Since applying it changes that state, it cannot be used twice.
type RecoverStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`           // new incarnation, above that of the state
	Node        dkek.NodeID    `cbor:"3,keyasint"`           // member that performs the recovery
	Lost        []dkek.NodeID  `cbor:"4,keyasint,omitempty"` // members to remove
	Reason      string         `cbor:"5,keyasint,omitempty"`
	State       dkek.Hash      `cbor:"6,keyasint"` // digest of the state to which the command applies

	// Index and Term are the Raft log position that each node assigns to the command. Index is above
	// the remaining members' logs. Both are zero if the command goes into a host program's log.
	Index uint64 `cbor:"7,keyasint"`
	Term  uint64 `cbor:"8,keyasint"`

	// Time is the log time at which the new incarnation starts, in Unix milliseconds.
	Time int64 `cbor:"9,keyasint"`

	// Restore is set if the state comes from a backup. It is nil for a recovery from a node's own state.
	Restore *RestoreTerms `cbor:"10,keyasint,omitempty"`

	// Wait protects keys that the discarded log entries may have saved from erasure. If it is not
	// zero, pending deletions are postponed until at least Wait milliseconds after Time, and the
	// records of aborted key creations are removed. It takes effect at every command version, but
	// builds that predate version 7 reject a statement that sets it.
	Wait int64 `cbor:"11,keyasint,omitempty"`

	// LogKey, if set, gives the statement a different purpose. Instead of a recovery, it authorises
	// the host programs to use the named key for their own Raft log, even if the key is disabled or
	// needs approvals, which cannot be obtained while that log is down. If the key has an approval
	// rule, its approvers sign instead of the operators. State is then a hash that identifies the key
	// and the signers. Nodes check such a statement themselves. [Recover] rejects it, and its
	// Incarnation is 0, which no state accepts.
	LogKey string `cbor:"12,keyasint,omitempty"`
}

// These are the actions of the audit record that [Recover] writes, for a recovery and for a restore.
const (
	AuditActionRecover = "cluster recover"
	AuditActionRestore = "cluster restore"
)

// MaxIncarnation is the highest incarnation that a [RecoverStatement] can specify. The limit keeps
// the number far from overflowing.
const MaxIncarnation = 1 << 32

// Kind implements [Body].
func (*Recover) Kind() Kind { return KindRecover }

// EncodeRecoverStatement returns the bytes that the operators sign with [SignMessage].
func EncodeRecoverStatement(s *RecoverStatement) ([]byte, error) {
	if err := validateText("reason", s.Reason, MaxReasonLen); err != nil {
		return nil, err
	}
	return marshalCanonical(s)
}

// VerifyRecoverStatement verifies that the encoded statement is for the cluster of set, and that at
// least set.Approvals distinct operators in set have signed it. It returns the decoded statement.
// Before a recovery, a node calls it with the operator set that it has pinned.
func VerifyRecoverStatement(set OperatorSet, encoded []byte, approvals []Approval) (*RecoverStatement, error) {
	statement, err := verifyRecoverStatement(set, encoded, approvals)
	if err != nil {
		return nil, err
	}
	return statement, nil
}

// verifyRecoverStatement is like [VerifyRecoverStatement], but returns the concrete error type.
func verifyRecoverStatement(set OperatorSet, encoded []byte, approvals []Approval) (*RecoverStatement, *Error) {
	var statement RecoverStatement
	if err := (Signed{Statement: encoded}).decodeUnverified(&statement); err != nil {
		return nil, err
	}
	if statement.Cluster != set.Cluster {
		return nil, refuse(Conflict, "recovery of another cluster")
	}
	if err := set.verifySignatures(DomainRecover, encoded, approvals); err != nil {
		return nil, err
	}
	return &statement, nil
}

func (b *Recover) apply(t *txn) (Value, *Error) {
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	s, err := verifyRecoverStatement(t.cluster().Operators, b.Statement, b.Approvals)
	if err != nil {
		return Value{}, err
	}
	if s.LogKey != "" {
		return Value{}, refuse(BadRequest, "the statement is about the key of a log, and begins no incarnation")
	}
	if s.Node != t.command.Actor.Node {
		return Value{}, refuse(NotAllowed, "operators approved that node %v recovers", s.Node)
	}

	sharings, err := b.sharingsToRestore(t, s)
	if err != nil {
		return Value{}, err
	}
	if err := validateText("reason", s.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if current := t.cluster().Incarnation; s.Incarnation <= current || s.Incarnation > MaxIncarnation {
		return Value{}, refuse(Conflict, "incarnation %d does not follow incarnation %d", s.Incarnation, current)
	}
	if s.State != t.nextMeta.digest() || s.Time != t.command.Time {
		return Value{}, refuse(Conflict, "operators approved the recovery of another state, or for another time")
	}
	lostMembers, err := t.lookupLostMembers(s)
	if err != nil {
		return Value{}, err
	}
	if s.Wait < 0 || s.Wait > MaxDeleteWait.Milliseconds() {
		return Value{}, refuse(BadRequest, "wait: want up to %v", words.Duration(MaxDeleteWait))
	}

	t.beginIncarnation(s, lostMembers)

	action := AuditActionRecover
	if s.Restore != nil {
		action = AuditActionRestore
		t.applyRestoreTerms(s.Restore, sharings)
	}
	t.audit(action, t.cluster().Name, s.Reason, t.recoveryAttrs(s, b.Approvals))
	return Value{Number: s.Incarnation}, nil
}

// beginIncarnation makes the changes that a recovery and a restore have in common. The caller must
// have verified s.
func (t *txn) beginIncarnation(s *RecoverStatement, lostMembers []*Member) {
	// No other command can set the log time back. This one must be able to, because a leader with a
	// wrong clock may have advanced it by years.
	t.now = t.command.Time

	// A hosted cluster stays on the host program's log only if the host program itself was restored.
	// In every other case, the cluster has its own log from now on.
	// The statement for a restored host program names no backup file.
	hostWasRestored := s.Restore != nil && s.Restore.Backup == dkek.Hash{}
	t.updateCluster(func(c *Cluster) {
		c.Incarnation = s.Incarnation
		c.Hosted = c.Hosted && hostWasRestored
	})

	for _, c := range t.listOpenCeremonies() {
		t.closeCeremony(c, OutcomeVoid, "a recovery began a new incarnation")
	}
	for _, m := range lostMembers {
		t.removeMember(m, s.Reason)
	}
	if s.Wait > 0 {
		t.deferErasures(s.Wait)
	}
	// A program tags the versions that it disables ([Version.Mark]), so that it can enable them again. A
	// discarded log entry may have removed a tag, for example because an operator disabled the version too.
	t.clearDisableMarks()
	t.rescheduleAfterRecovery() // adjusts the scheduled key rotations to the new log time
}

// lookupLostMembers returns the rows of the members in s.Lost. They must be distinct, and must not
// include the member that performs the recovery.
func (t *txn) lookupLostMembers(s *RecoverStatement) ([]*Member, *Error) {
	var lost []*Member
	for i, id := range s.Lost {
		m, err := t.lookupMember(id)
		if err != nil {
			return nil, err
		}
		if id == s.Node || slices.Contains(s.Lost[:i], id) {
			return nil, refuse(BadRequest, "lost members: want distinct ones, without the node that recovers")
		}
		lost = append(lost, m)
	}
	return lost, nil
}
