package fsm

import (
	"bytes"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A RestoreStatement is what the operators sign, in the domain [DomainRestore], to replace the nodes' logs with a state
// that [View.StartIncarnation] has returned. It is not a command. A node accepts it after [VerifyRestoreStatement],
// [RestoreStatement.CheckTime] and [RestoreStatement.CheckState].
type RestoreStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`

	// State is the [View.ContentHash] of the restored state. It is not [View.Digest], for which whoever uploads the
	// state could construct a collision.
	State dkek.Hash `cbor:"3,keyasint"`

	// Time is the log time at which the incarnation starts. Expires is at most [MaxCeremonyTTL] later. Both are in Unix
	// milliseconds.
	Time    int64 `cbor:"4,keyasint"`
	Expires int64 `cbor:"5,keyasint"`

	// Index and Term are the Raft log position of the first snapshot. See [FirstPosition].
	Index uint64 `cbor:"6,keyasint"`
	Term  uint64 `cbor:"7,keyasint"`

	Nodes  []RestoreNode `cbor:"8,keyasint"`           // all members of the restored cluster
	Lost   []dkek.NodeID `cbor:"9,keyasint,omitempty"` // the nodes that are given up
	Reason string        `cbor:"10,keyasint,omitempty"`

	// Stolen lists those of Lost that a thief controls. The restore does not require them to have stopped.
	Stolen []dkek.NodeID `cbor:"11,keyasint,omitempty"`

	// SizeMiB is the size of the state's snapshot in MiB, rounded down. It limits the upload, which a node must hold in
	// memory before it can compare it with State.
	SizeMiB uint32 `cbor:"12,keyasint,omitempty"`
}

// A RestoreNode is a member of a restored cluster.
type RestoreNode struct {
	ID     dkek.NodeID `cbor:"1,keyasint"`
	Public []byte      `cbor:"2,keyasint"`           // node key, as a DER SubjectPublicKeyInfo
	Joins  bool        `cbor:"3,keyasint,omitempty"` // the node becomes a member through the restore

	// LogIndex and LogTerm are the end of the node's log when it provided its evidence, or zero if it has no log.
	LogIndex uint64 `cbor:"4,keyasint,omitempty"`
	LogTerm  uint64 `cbor:"5,keyasint,omitempty"`
}

// maxRestoreClockLead is how far [RestoreStatement.Time] may be ahead of the clock of whoever checks it.
const maxRestoreClockLead = 10 * time.Minute

// EncodeRestoreStatement validates s, and returns the bytes that the operators sign.
func EncodeRestoreStatement(s *RestoreStatement) ([]byte, error) {
	if err := s.validate(); err != nil {
		return nil, err
	}
	return marshalCanonical(s)
}

// ParseRestoreStatement decodes and validates a statement, without verifying any signature.
func ParseRestoreStatement(encoded []byte) (*RestoreStatement, error) {
	var s RestoreStatement
	if err := (Signed{Statement: encoded}).decodeUnverified(&s); err != nil {
		return nil, err
	}
	if err := s.validate(); err != nil {
		return nil, err
	}
	return &s, nil
}

// VerifyRestoreStatement verifies that the encoded statement is for the cluster of set, and that at least set.Approvals
// distinct operators in set have signed it. It does not check the expiry, which does not apply to fencing.
func VerifyRestoreStatement(set OperatorSet, encoded []byte, approvals []Approval) (*RestoreStatement, error) {
	s, err := ParseRestoreStatement(encoded)
	if err != nil {
		return nil, err
	}
	if s.Cluster != set.Cluster {
		return nil, refuse(Conflict, "the restore is for the cluster %v, not for %v", s.Cluster, set.Cluster)
	}
	if err := set.verifySignatures(DomainRestore, encoded, approvals); err != nil {
		return nil, err
	}
	return s, nil
}

func (s *RestoreStatement) validate() *Error {
	if err := validateRestoreTime(s.Time); err != nil {
		return err
	}
	if s.Expires <= s.Time || s.Expires-s.Time > MaxCeremonyTTL.Milliseconds() {
		return refuse(BadRequest, "a restore must expire within %v", words.Duration(MaxCeremonyTTL))
	}
	if err := (LogPosition{Incarnation: s.Incarnation, Index: s.Index, Term: s.Term}).validate(); err != nil {
		return err
	}
	if len(s.Nodes) == 0 || len(s.Nodes) > MaxVoters+MaxNonvoters || len(s.Lost) > MaxRemovedMembers {
		return refuse(BadRequest, "a restore must have 1 to %d nodes, and at most %d lost ones",
			MaxVoters+MaxNonvoters, MaxRemovedMembers)
	}

	ids := slices.Clone(s.Lost)
	for _, node := range s.Nodes {
		if _, err := validateIdentityKey(node.Public); err != nil {
			return err
		}
		ids = append(ids, node.ID)
	}
	slices.SortFunc(ids, compareNodeIDs)
	if len(slices.Compact(ids)) != len(s.Nodes)+len(s.Lost) {
		return refuse(BadRequest, "the remaining and the lost nodes of a restore must all be distinct")
	}
	if slices.ContainsFunc(s.Stolen, func(id dkek.NodeID) bool { return !slices.Contains(s.Lost, id) }) {
		return refuse(BadRequest, "the stolen nodes of a restore must be among its lost ones")
	}
	return validateText("reason", s.Reason, MaxReasonLen)
}

// Node returns the member of the restored cluster that has the given ID.
func (s *RestoreStatement) Node(id dkek.NodeID) (RestoreNode, bool) {
	i := slices.IndexFunc(s.Nodes, func(node RestoreNode) bool { return node.ID == id })
	if i < 0 {
		return RestoreNode{}, false
	}
	return s.Nodes[i], true
}

// CheckTime returns an error unless s is valid at now. Each approving operator and each node calls it with its own
// clock, so that a wrong time becomes the log time only if all those clocks agree.
func (s *RestoreStatement) CheckTime(now time.Time) error {
	switch {
	case now.UnixMilli() > s.Expires:
		return refuse(Expired, "the restore expired at %s, and this machine's clock shows %s: "+
			"check the clocks, and start again", formatUnixMilli(s.Expires), formatUnixMilli(now.UnixMilli()))
	case now.Add(maxRestoreClockLead).UnixMilli() < s.Time:
		return refuse(Conflict, "the restore is dated %s, but this machine's clock shows %s: "+
			"correct the wrong clock, and start again", formatUnixMilli(s.Time), formatUnixMilli(now.UnixMilli()))
	}
	return nil
}

// CheckState returns an error unless state is the one that s specifies, has exactly the members in s.Nodes, and passes
// [View.Validate]. Operators call it before they sign, and nodes before they stage the state.
func (s *RestoreStatement) CheckState(state *View) error {
	cluster, ok := state.Cluster()
	if !ok || state.ContentHash() != s.State {
		return refuse(Conflict, "the state is not the one that the restore specifies")
	}
	sameStart := cluster.Incarnation == s.Incarnation && state.Index() == s.Index && state.Time() == s.Time
	if cluster.ID != s.Cluster || !sameStart {
		return refuse(Conflict, "the restore and its state differ in the cluster, incarnation, log index or time")
	}
	if state.Count(TableMembers) != len(s.Nodes) {
		return refuse(Conflict, "the restore lists %s, but its state has %s",
			words.Count(len(s.Nodes), "node"), words.Count(state.Count(TableMembers), "member"))
	}
	for _, node := range s.Nodes {
		if m, ok := state.Member(node.ID); !ok || !bytes.Equal(m.Public, node.Public) {
			return refuse(Conflict, "node %v is not a member of the restored state, or has another key there", node.ID)
		}
	}
	return state.Validate()
}
