package local

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// After a start, a node's copy of the replicated state may be incomplete until the node has caught
// up with the leader. Something that is missing from the local state may then exist all the same.
// The methods in this file detect that situation, and explain it in errors and status reports.
//
// The state is known to be complete once a quorum has confirmed it, that is, once a proposal or a
// linearisable read has succeeded on this node ([Node.ConfirmedSinceStart]).
//
// [Node.IsMember] is true once the node has opened its log. It is thus false both on a node that is still
// starting and on one that has never joined a cluster.
//
// An embedded node may receive its state through the log of its host program. There are then two more
// reasons for an incomplete state:
//
//   - The program has not attached its log to the node yet.
//   - The program was restored from a backup, so its log has gone back in time. The node then refuses all
//     changes until the operators have signed a plan that starts a new incarnation of the cluster.

// NotCaughtUpError returns the most specific reason why the node has not caught up: a problem with
// the host program's log, [ErrCatchingUp] if the node has a quorum, or else [ErrStateNotLoaded]. It
// never returns nil, so the caller must already have found that the state is incomplete.
func (n *Node) NotCaughtUpError() error {
	if err := n.hostStateErr(); err != nil {
		return err
	}
	if n.HasQuorum() {
		return ErrCatchingUp
	}
	return ErrStateNotLoaded
}

// hostStateErr returns an error if the host program's log cannot deliver the missing state, for
// example because the program has not attached its log to the node. It returns nil if the node uses
// no such log.
func (n *Node) hostStateErr() error {
	if log, hosted := n.HostLog(); hosted {
		return log.StateErr()
	}
	return nil
}

// HostRestoredErr returns a [hostlog.HostRestoredError] if the host program was restored from a
// backup and the operators have not yet started a new incarnation. It returns nil otherwise, and also
// while the node cannot tell yet.
func (n *Node) HostRestoredErr() error {
	if log, hosted := n.HostLog(); hosted {
		return log.HostRestoredErr()
	}
	return nil
}

// IsHostBackupTooOld reports whether the host program was restored from a backup that predates the
// creation of the cluster. A new incarnation cannot be started from such a backup.
func (n *Node) IsHostBackupTooOld() bool {
	m := n.membership.Load()
	if m == nil || n.HostRestoredErr() == nil {
		return false
	}
	// The restore rolls back the state machine, but n.View may continue to return a copy of the state from
	// before the restore, so that the keys remain usable. Only the state machine shows what the backup contained.
	_, hasCluster := m.State.Machine.State().Cluster()
	return !hasCluster
}

// StateMayBeIncomplete reports whether the node belongs to a cluster, but no quorum has confirmed its
// state since it started. The state may then be missing commands that were committed before the start.
func (n *Node) StateMayBeIncomplete() bool {
	// clusterAtStart is set if the node had already joined a cluster when it started.
	inCluster := n.IsMember() || n.clusterAtStart.Load() != nil
	return inCluster && !n.ConfirmedSinceStart()
}

// IsCatchingUp reports whether the node is behind for a reason that resolves itself: it is
// receiving a snapshot, is still opening its log, or has a leader whose entries it has yet to
// apply. A node that is behind because too few members are running to elect a leader is not
// catching up.
func (n *Node) IsCatchingUp() bool {
	// SnapshotProgress takes the ID of the member to which a snapshot is being sent.
	if _, receivingSnapshot := n.SnapshotProgress(n.ID()); receivingSnapshot {
		return true
	}
	if !n.StateMayBeIncomplete() {
		return false
	}
	openingLog := !n.IsMember() // StateMayBeIncomplete has ruled out that the node is in no cluster
	return openingLog || n.hasLeader()
}

// ExplainNoDKEK returns the error to report when the caller has found no proven DKEK in the local
// state. The error matches [ErrNoDKEK] only if a quorum has confirmed the state since the node
// started. Otherwise it comes from [Node.NotJoinedError] or [Node.NotCaughtUpError].
func (n *Node) ExplainNoDKEK() error {
	switch {
	case !n.IsMember():
		return n.NotJoinedError() // either "still starting" or "in no cluster"
	case n.ConfirmedSinceStart():
		for c := range n.View().OpenCeremonies() {
			if c.Kind == fsm.CeremonyCreate {
				return DKEKBeingCreatedError{c.ID}
			}
		}
		return NoDKEKError(n.View()) // ErrNoDKEK, or a more specific error during a rebuild
	}
	return n.NotCaughtUpError()
}

// DKEKBeingCreatedError indicates that the cluster has no DKEK yet, but that a ceremony to create
// one is in progress. It matches [ErrNoDKEK].
type DKEKBeingCreatedError struct{ ceremony fsm.CeremonyID }

func (e DKEKBeingCreatedError) Error() string {
	return "node: the cluster has no DKEK yet, but a ceremony to create it is in progress: " +
		hints.For(cause.CeremonyOfInterest, e.ceremony)
}

// Is reports whether target is [ErrNoDKEK].
func (DKEKBeingCreatedError) Is(target error) bool { return target == ErrNoDKEK }
