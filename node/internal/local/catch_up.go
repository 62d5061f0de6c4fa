package local

import (
	"github.com/keycustodian/keycustodian/fsm"
)

// Behind says why this node does not have all of the cluster's state yet.
func (n *Node) Behind() error {
	if err := n.hostErr(); err != nil {
		return err
	}
	if n.HasQuorum() {
		return ErrCatchingUp
	}
	return ErrNothingYet
}

// hostErr says why the state does not arrive by itself from the log of the program around this
// node, or nil.
func (n *Node) hostErr() error {
	if log, hosted := n.HostLog(); hosted {
		return log.StateErr()
	}
	return nil
}

// PutBack returns a [hostlog.HostRestoredError] if the program around this node was restored from a
// backup, and operators have not signed a new incarnation yet.
func (n *Node) PutBack() error {
	if log, hosted := n.HostLog(); hosted {
		return log.PutBack()
	}
	return nil
}

// BackupTooOld reports whether the program around this node was restored to a state without a cluster. No new
// incarnation can begin from such a state.
func (n *Node) BackupTooOld() bool {
	m := n.membership.Load()
	if m == nil || n.PutBack() == nil {
		return false
	}
	_, ok := m.State.Machine.State().Cluster() // View may still show the state from before the restore
	return !ok
}

// AwaitsState tells whether this node's state may lack what its cluster did before the start.
func (n *Node) AwaitsState() bool {
	return (n.membership.Load() != nil || n.clusterOnDisk.Load() != nil) && !n.Confirmed()
}

// IsCatchingUp reports whether this node lacks the newest state for another reason than missing members: it
// is opening its log, or has a leader whose entries or snapshot it has yet to read.
func (n *Node) IsCatchingUp() bool {
	_, receiving := n.SnapshotTo(n.ID())
	return receiving || n.AwaitsState() && (!n.IsMember() || n.isLed())
}

// NoDKEK says why there is no proven DKEK in this node's state: the cluster has none, this node
// has not caught up since its start, or it is in no cluster.
func (n *Node) NoDKEK() error {
	switch {
	case n.membership.Load() == nil:
		return n.NotJoinedError()
	case n.Confirmed():
		for c := range n.View().OpenCeremonies() {
			if c.Kind == fsm.CeremonyCreate {
				return BeingCreated{c.ID}
			}
		}
		return NoDKEKIn(n.View())
	}
	return n.Behind()
}

// BeingCreated is an ErrNoDKEK while a ceremony creates the DKEK.
type BeingCreated struct{ ceremony fsm.CeremonyID }

func (b BeingCreated) Error() string {
	return "node: the cluster has no DKEK yet, a ceremony creates it: nodectl ceremony show " + b.ceremony.String()
}

func (BeingCreated) Is(target error) bool { return target == ErrNoDKEK }
