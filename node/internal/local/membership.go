package local

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// Membership is what a node has from the moment it is in a cluster. A part that runs only from then on gets it
// when it is started. Code that callers can reach earlier asks [Node.Membership].
type Membership struct {
	ID    dkek.ClusterID
	State *state.State
	Log   replog.Log // nil in a node that does not run: see package recovery
}

// EnterCluster makes the node a member. Requests can use the state and the log from now on.
func (n *Node) EnterCluster(m *Membership) { n.membership.Store(m) }

// Membership returns the node's cluster, or the error of NotJoinedError.
func (n *Node) Membership() (*Membership, error) {
	if m := n.membership.Load(); m != nil {
		return m, nil
	}
	return nil, n.NotJoinedError()
}

// IsMember reports whether the node has entered a cluster. To refuse a request, use Membership, which says why not.
func (n *Node) IsMember() bool { return n.membership.Load() != nil }

// HostLog returns the node's log, if it is a member and uses the log of the program around it.
func (n *Node) HostLog() (log *hostlog.Log, hosted bool) {
	if m := n.membership.Load(); m != nil {
		log, hosted = m.Log.(*hostlog.Log)
	}
	return log, hosted
}

// Leader returns the leader of the node's cluster, if it knows one.
func (n *Node) Leader() (replog.Peer, bool) {
	if m := n.membership.Load(); m != nil {
		return m.Log.Leader()
	}
	return replog.Peer{}, false
}

// WaitApplied returns when the node's state has the entry with this index.
func (n *Node) WaitApplied(ctx context.Context, index uint64) error {
	m, err := n.Membership()
	if err != nil {
		return err
	}
	return m.Log.WaitApplied(ctx, index)
}

// ClusterID is the ID of the cluster that the node is in; zero for none.
func (n *Node) ClusterID() dkek.ClusterID {
	if m := n.membership.Load(); m != nil {
		return m.ID
	}
	return dkek.ClusterID{}
}

// IsLeader tells whether this node leads its cluster and has finished taking over.
func (n *Node) IsLeader() bool {
	m := n.membership.Load()
	return m != nil && m.Log.IsLeader()
}

// ClusterIDAtStart returns the cluster that the node's identity named when the node started.
func (n *Node) ClusterIDAtStart() (dkek.ClusterID, bool) {
	if id := n.clusterAtStart.Load(); id != nil {
		return *id, true
	}
	return dkek.ClusterID{}, false
}

// RecordDeviceHasDKEK records, before the node is unsealed, that it is in no cluster although its device holds a
// DKEK and keys. NotJoinedError then asks whether the data folder is mounted.
func (n *Node) RecordDeviceHasDKEK() { n.deviceHasDKEK = true }

// NotJoinedError says why the node is in no cluster: it was in none when it started, or it is starting
// and has not entered its own yet.
func (n *Node) NotJoinedError() error {
	if n.clusterAtStart.Load() != nil {
		return fmt.Errorf("%w: the node starts, and has yet to enter its cluster", replog.ErrNoLeader)
	}
	if n.deviceHasDKEK {
		return fmt.Errorf("%w. Its device holds a DKEK already: if the node was in a cluster, its data folder is not mounted: "+
			"stop it, mount that, and start again", ErrNoCluster)
	}
	return ErrNoCluster
}
