package local

import (
	"github.com/keycustodian/keycustodian/fsm"
)

// NotCaughtUpError says why this node does not have all of the cluster's state yet.
func (n *Node) NotCaughtUpError() error {
	if err := n.hostStateErr(); err != nil {
		return err
	}
	if n.HasQuorum() {
		return ErrCatchingUp
	}
	return ErrStateNotLoaded
}

// hostStateErr says why the state does not arrive by itself from the log of the program around this
// node, or nil.
func (n *Node) hostStateErr() error {
	if log, hosted := n.HostLog(); hosted {
		return log.StateErr()
	}
	return nil
}

// HostRestoredErr returns a [hostlog.HostRestoredError] if the program around this node was restored from a
// backup, and operators have not signed a new incarnation yet.
func (n *Node) HostRestoredErr() error {
	if log, hosted := n.HostLog(); hosted {
		return log.PutBack()
	}
	return nil
}

// IsHostBackupTooOld reports whether the program around this node was restored to a state without a cluster. No new
// incarnation can begin from such a state.
func (n *Node) IsHostBackupTooOld() bool {
	m := n.membership.Load()
	if m == nil || n.HostRestoredErr() == nil {
		return false
	}
	_, ok := m.State.Machine.State().Cluster() // View may still show the state from before the restore
	return !ok
}

// StateMayBeIncomplete tells whether this node's state may lack what its cluster did before the start.
func (n *Node) StateMayBeIncomplete() bool {
	return (n.membership.Load() != nil || n.clusterAtStart.Load() != nil) && !n.ConfirmedSinceStart()
}

// IsCatchingUp reports whether this node lacks the newest state for another reason than missing members: it
// is opening its log, or has a leader whose entries or snapshot it has yet to read.
func (n *Node) IsCatchingUp() bool {
	_, receiving := n.SnapshotProgress(n.ID())
	return receiving || n.StateMayBeIncomplete() && (!n.IsMember() || n.hasLeader())
}

// ExplainNoDKEK says why there is no proven DKEK in this node's state: the cluster has none, this node
// has not caught up since its start, or it is in no cluster.
func (n *Node) ExplainNoDKEK() error {
	switch {
	case n.membership.Load() == nil:
		return n.NotJoinedError()
	case n.ConfirmedSinceStart():
		for c := range n.View().OpenCeremonies() {
			if c.Kind == fsm.CeremonyCreate {
				return DKEKBeingCreatedError{c.ID}
			}
		}
		return NoDKEKError(n.View())
	}
	return n.NotCaughtUpError()
}

// DKEKBeingCreatedError is an ErrNoDKEK while a ceremony creates the DKEK.
type DKEKBeingCreatedError struct{ ceremony fsm.CeremonyID }

func (b DKEKBeingCreatedError) Error() string {
	return "node: the cluster has no DKEK yet, a ceremony creates it: nodectl ceremony show " + b.ceremony.String()
}

func (DKEKBeingCreatedError) Is(target error) bool { return target == ErrNoDKEK }
