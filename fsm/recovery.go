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
//   - If a device has generated a key that is not committed yet, that creation can no longer be
//     committed or aborted.
//   - The log time is reset to the time of this command.
//
// Both a recovery and a restore can discard log entries: those that only the lost members had, or
// those after the backup.
//
// A single member must not be able to start an incarnation, or a node that joined with a stolen join
// token could remove all the others. The command therefore carries a [RecoverStatement] that the
// operators have signed. The node that the statement names must propose the command, for itself or for
// an operator.
//
// Normally the command is not appended to a log. Instead, each node that restarts from the recovered
// state applies it directly to that state.
//
// A hosted cluster ([Cluster.Hosted]) has no Raft log of its own: its nodes are embedded, and their
// commands travel in the log of the host program. If the host program is restored from a backup of its
// own, it restarts that log itself. Recover is then an ordinary entry in the host program's log.
type Recover struct {
	// Statement is the encoded [RecoverStatement], exactly as it was signed.
	Statement []byte `cbor:"1,keyasint"`

	// Approvals are the operators' signatures of Statement, in the signature domain [DomainRecover].
	// Signatures over a hash of Statement, which [SignPrehashed] creates for smart cards, are accepted
	// at every command version, but builds that predate [prehashedSince] reject them.
	Approvals []Approval `cbor:"2,keyasint"`

	// Sharing is needed for a restore if there was a reshare or a rekey after the backup. It is the later
	// sharing, whose hash is in [RestoreTerms.Sharing], as encoded by [EncodeSharings]. It must be empty
	// if the statement names no sharing.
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

	// Index and Term are the Raft log position that each node assigns to the command. Index is greater
	// than the last log index of any remaining member. Both are zero if the command goes into a host
	// program's log.
	Index uint64 `cbor:"7,keyasint"`
	Term  uint64 `cbor:"8,keyasint"`

	// Time is the log time at which the new incarnation starts, in Unix milliseconds.
	Time int64 `cbor:"9,keyasint"`

	// Restore is set if the state comes from a backup. It is nil for a recovery from a node's own state.
	Restore *RestoreTerms `cbor:"10,keyasint,omitempty"`

	// Wait, if not zero, prevents the erasure of keys that may still be needed. A discarded log entry
	// may have cancelled the deletion of a key, which is then pending again. Pending deletions are
	// therefore postponed until at least Wait milliseconds after Time.
	//
	// Likewise, the state may tell a node to delete the object that its device generated for an aborted
	// key creation, although a discarded entry created a key from that object after all. Those
	// instructions, the [Aborted] rows, are therefore removed.
	//
	// Wait takes effect at every command version, but builds that predate version 7 reject a statement
	// that sets it.
	Wait int64 `cbor:"11,keyasint,omitempty"`

	// LogKey plays no part in a recovery, and [Recover] refuses a statement that sets it. It turns the
	// statement into an emergency authorisation to use the named key. That authorisation reuses this
	// type only because it is signed offline in the same way.
	//
	// A host program can encrypt its own log with one of the cluster's keys. If that key is disabled or
	// gets an approval rule, the log stops working, and without the log the change cannot be undone.
	// Each node therefore verifies the authorisation outside the state machine, and then temporarily
	// lets its host program use the key. In such a statement:
	//
	//   - If the key requires approvals, its approvers sign instead of the operators.
	//   - State is a hash that identifies the key and the signers.
	//   - Incarnation is 0, so that the statement cannot start an incarnation.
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
		return nil, refuse(Conflict,
			"the recovery plan is for another cluster: check that you specified the right plan file and data directory")
	}
	if err := set.verifySignatures(DomainRecover, encoded, approvals); err != nil {
		return nil, err
	}
	return &statement, nil
}

// apply checks that the operators have signed the statement for exactly this state, and starts the new
// incarnation. The result's Number is that incarnation.
func (b *Recover) apply(t *txn) (Value, *Error) {
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	statement, err := verifyRecoverStatement(t.cluster().Operators, b.Statement, b.Approvals)
	if err != nil {
		return Value{}, err
	}
	if statement.LogKey != "" {
		return Value{}, refuse(BadRequest,
			"the signed plan is for recovering a log key, and cannot recover or restore the cluster: "+
				"create a separate plan for the cluster")
	}
	if statement.Node != t.command.Actor.Node {
		return Value{}, refuse(NotAllowed,
			"the recovery plan was approved for a different node (%v): run it on that node", statement.Node)
	}

	sharings, err := b.sharingsToRestore(t, statement)
	if err != nil {
		return Value{}, err
	}
	if err := validateText("reason", statement.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if err := t.checkRecoveryMatchesState(statement); err != nil {
		return Value{}, err
	}
	lostMembers, err := t.lookupLostMembers(statement)
	if err != nil {
		return Value{}, err
	}
	if statement.Wait < 0 || statement.Wait > MaxDeleteWait.Milliseconds() {
		return Value{}, refuse(BadRequest, "the waiting period in the recovery plan must be between 0 and %v",
			words.Duration(MaxDeleteWait))
	}

	t.beginIncarnation(statement, lostMembers)

	action := AuditActionRecover
	if statement.Restore != nil {
		action = AuditActionRestore
		t.applyRestoreTerms(statement.Restore, sharings)
	}
	t.audit(action, t.cluster().Name, statement.Reason, t.recoveryAttrs(statement, b.Approvals))
	return Value{Number: statement.Incarnation}, nil
}

// checkRecoveryMatchesState checks that s starts a later incarnation, and that s was signed for this state
// and for the command's time. It must be called before the transaction writes anything.
func (t *txn) checkRecoveryMatchesState(s *RecoverStatement) *Error {
	if current := t.cluster().Incarnation; s.Incarnation <= current || s.Incarnation > MaxIncarnation {
		return refuse(Conflict, "the recovery plan is outdated or invalid: "+
			"its incarnation (recovery counter) %d cannot follow the cluster's, which is %d; create a new plan",
			s.Incarnation, current)
	}
	stateDigest := t.nextMeta.digest()
	if s.State != stateDigest || s.Time != t.command.Time {
		return refuse(Conflict,
			"the recovery plan was approved for a different cluster state or time: "+
				"create a new plan and have it approved")
	}
	return nil
}

// beginIncarnation makes the changes that a recovery and a restore have in common. The caller must
// have verified s.
func (t *txn) beginIncarnation(s *RecoverStatement, lostMembers []*Member) {
	// Wrong clocks may have advanced the log time by years, so start from the time of the plan.
	t.now = t.command.Time

	// A restore that names no backup file means that the host program was restored from a backup of its
	// own. Only then does a hosted cluster stay on the host program's log. In every other case, the
	// cluster has its own log from now on.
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
	// A client that disables key versions can label them with a string, a mark, in order to re-enable
	// just those versions later ([KeyMarkedState]). If an operator disables one of them too, it loses
	// its mark and so stays disabled. The operator's log entry may have been discarded, however. Since
	// the affected versions are unknown, all marks are removed.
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
			return nil, refuse(BadRequest,
				"invalid recovery plan: the lost members must be distinct, and must not include the node that "+
					"performs the recovery; create a new plan")
		}
		lost = append(lost, m)
	}
	return lost, nil
}
