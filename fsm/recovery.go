package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Recover begins a new incarnation, after the cluster was restored from a backup or
// when it goes on without lost members. Open ceremonies become void. Keys that
// devices made in an earlier incarnation and that were not committed can neither be
// committed nor aborted any more. Lost members are removed, even where a removal
// would otherwise be refused. The log's time restarts at this command's time.
//
// One member's word is not enough for that: a node that joined with a stolen token
// could remove all others. So the command carries a [RecoverStatement] in the exact
// bytes that operators signed, domain [DomainRecover]. The actor is the node that the
// statement names, or an operator through that node.
//
// The command is not written to a log but applied directly to a state: every node
// that restarts from the same state applies the same command to it. In a cluster on a
// host's log, which restarts by itself, the command is an entry of that log.
//
// Prehashed approvals count at every command version, but builds from before [PrehashedSince] refuse them.
type Recover struct {
	Statement []byte     `cbor:"1,keyasint"`
	Approvals []Approval `cbor:"2,keyasint"`
	// Sharing is the sharing that the statement's Restore names, as encoded by
	// [EncodeSharings].
	Sharing []byte `cbor:"3,keyasint,omitempty"`
}

// RecoverStatement is what operators sign so that a node may recover the cluster. It
// counts once, and for one state only.
type RecoverStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"` // the new one: above every one that a member knows of
	Node        dkek.NodeID    `cbor:"3,keyasint"` // the node that recovers
	Lost        []dkek.NodeID  `cbor:"4,keyasint,omitempty"`
	Reason      string         `cbor:"5,keyasint,omitempty"`
	State       dkek.Hash      `cbor:"6,keyasint"` // digest of the state that is recovered
	// Index and Term are the place in the log that each node gives the command. The
	// index is above every index that a member knows of. Both are zero on a host's log.
	Index uint64 `cbor:"7,keyasint"`
	Term  uint64 `cbor:"8,keyasint"`
	Time  int64  `cbor:"9,keyasint"` // the log's from then on, Unix milliseconds
	// Restore is set where the state comes from a backup, and not from the node itself.
	Restore *RestoreTerms `cbor:"10,keyasint,omitempty"`
	// Wait, in milliseconds, is how long pending deletions wait at least from Time on. If it is not
	// zero, aborts are forgotten too. It counts at every command version, but builds from before
	// version 7 refuse a statement that has it.
	Wait int64 `cbor:"11,keyasint,omitempty"`
	// LogKey makes this the statement of no recovery: it lets the programs around the nodes use that key
	// for their log. Incarnation is 0 then, so that no state accepts it.
	LogKey string `cbor:"12,keyasint,omitempty"`
}

// AuditActionRecover and AuditActionRestore are the actions of the audit record that begins
// an incarnation.
const (
	AuditActionRecover = "cluster recover"
	AuditActionRestore = "cluster restore"
)

// MaxIncarnation limits a statement's incarnation, so that there is always a next one.
const MaxIncarnation = 1 << 32

func (*Recover) Kind() Kind { return KindRecover }

// EncodeRecoverStatement returns a statement's bytes, for operators to sign by
// [SignMessage].
func EncodeRecoverStatement(s *RecoverStatement) ([]byte, error) {
	if err := validateText("reason", s.Reason, MaxReasonLen); err != nil {
		return nil, err
	}
	return marshalCanonical(s)
}

// VerifyRecoverStatement checks that k distinct operators of a set approved a statement, given
// in the exact bytes that were signed, and returns the statement. A node calls this
// with its own pinned set before it recovers.
func VerifyRecoverStatement(set OperatorSet, statement []byte, approvals []Approval) (*RecoverStatement, error) {
	s, err := verifyRecoverStatement(set, statement, approvals)
	if err != nil {
		return nil, err
	}
	return s, nil
}

func verifyRecoverStatement(set OperatorSet, statement []byte, approvals []Approval) (*RecoverStatement, *Error) {
	var s RecoverStatement
	if err := (Signed{Statement: statement}).decodeUnverified(&s); err != nil {
		return nil, err
	}
	if s.Cluster != set.Cluster {
		return nil, refuse(Conflict, "recovery of another cluster")
	}
	if err := set.verifySignatures(DomainRecover, statement, approvals); err != nil {
		return nil, err
	}
	return &s, nil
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
	if present := t.cluster().Incarnation; s.Incarnation <= present || s.Incarnation > MaxIncarnation {
		return Value{}, refuse(Conflict, "incarnation %d does not follow incarnation %d", s.Incarnation, present)
	}
	if s.State != t.nextMeta.digest() || s.Time != t.command.Time {
		return Value{}, refuse(Conflict, "operators approved the recovery of another state, or for another time")
	}
	lost, err := t.resolveLostMembers(s)
	if err != nil {
		return Value{}, err
	}
	if s.Wait < 0 || s.Wait > MaxDeleteWait.Milliseconds() {
		return Value{}, refuse(BadRequest, "wait: want up to %v", words.Duration(MaxDeleteWait))
	}
	t.now = t.command.Time // a leader's wrong clock may have moved it years ahead
	t.updateCluster(func(c *Cluster) {
		c.Incarnation = s.Incarnation
		c.Hosted = c.Hosted && s.Restore != nil && s.Restore.Backup == dkek.Hash{} // otherwise the cluster has its own log from here on
	})
	for _, c := range t.listOpenCeremonies() {
		t.closeCeremony(c, OutcomeVoid, "a recovery began a new incarnation")
	}
	for _, m := range lost {
		t.removeMember(m, s.Reason)
	}
	if s.Wait > 0 {
		t.deferErasures(s.Wait)
	}
	t.clearDisableMarks()
	t.rescheduleAfterRecovery()
	action := AuditActionRecover
	if s.Restore != nil {
		action = AuditActionRestore
		t.applyRestoreTerms(s.Restore, sharings)
	}
	t.audit(action, t.cluster().Name, s.Reason, t.recoveryAttrs(s, b.Approvals))
	return Value{Number: s.Incarnation}, nil
}

// resolveLostMembers returns the members that a recovery goes on without.
func (t *txn) resolveLostMembers(s *RecoverStatement) ([]*Member, *Error) {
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
