package local

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// Membership holds what a node has only while it is in a cluster: the replicated state and the log
// that replicates it.
//
// A component that runs only in a cluster is passed the Membership when it is started. Request
// handlers can be reached before then, and must call [Node.Membership] instead.
type Membership struct {
	ID    dkek.ClusterID
	State *state.State // the local copy of the replicated state
	Log   replog.Log   // nil until it is open; stays nil if a recovery or restore works on a stopped node
}

// EnterCluster sets the node's membership. From then on, requests can reach the state and the log.
func (n *Node) EnterCluster(m *Membership) { n.membership.Store(m) }

// Membership returns the node's membership. Before [Node.EnterCluster] has been called, it returns
// the error of [Node.NotJoinedError].
func (n *Node) Membership() (*Membership, error) {
	if m := n.membership.Load(); m != nil {
		return m, nil
	}
	return nil, n.NotJoinedError()
}

// IsMember reports whether [Node.EnterCluster] has been called. Code that refuses a request should
// use [Node.Membership] instead, whose error explains the refusal.
func (n *Node) IsMember() bool { return n.membership.Load() != nil }

// HostLog returns the node's log if the node is embedded and, instead of running its own Raft group,
// replicates its state through the log of its host program. It returns false for any other node, and
// if the node is in no cluster.
func (n *Node) HostLog() (log *hostlog.Log, hosted bool) {
	if m := n.membership.Load(); m != nil {
		log, hosted = m.Log.(*hostlog.Log)
	}
	return log, hosted
}

// Leader returns the leader of the cluster, or false if this node knows of none.
func (n *Node) Leader() (replog.Peer, bool) {
	if m := n.membership.Load(); m != nil {
		return m.Log.Leader()
	}
	return replog.Peer{}, false
}

// WaitApplied waits until the log entry with the given index has been applied to the local state.
func (n *Node) WaitApplied(ctx context.Context, index uint64) error {
	m, err := n.Membership()
	if err != nil {
		return err
	}
	return m.Log.WaitApplied(ctx, index)
}

// ClusterID returns the ID of the node's cluster, or the zero ID before [Node.EnterCluster].
func (n *Node) ClusterID() dkek.ClusterID {
	if m := n.membership.Load(); m != nil {
		return m.ID
	}
	return dkek.ClusterID{}
}

// IsLeader reports whether this node is the leader and has finished taking over after its election.
func (n *Node) IsLeader() bool {
	m := n.membership.Load()
	return m != nil && m.Log.IsLeader()
}

// ClusterIDAtStart returns the cluster ID that was in the node's identity file at startup, or false
// if there was none. Unlike [Node.ClusterID], it is available before [Node.EnterCluster].
func (n *Node) ClusterIDAtStart() (dkek.ClusterID, bool) {
	if id := n.clusterAtStart.Load(); id != nil {
		return *id, true
	}
	return dkek.ClusterID{}, false
}

// RecordDeviceHasDKEK records that the node's device holds a DKEK and may hold keys, although the node is
// in no cluster. The likely cause is that the real data directory is not mounted, and
// [Node.NotJoinedError] then reports that. RecordDeviceHasDKEK must be called before [Node.MarkUnsealed].
func (n *Node) RecordDeviceHasDKEK() { n.deviceHasDKEK = true }

// NotJoinedError returns the error for a request that arrives before [Node.EnterCluster].
//
// For a held node it matches [ErrHeld]. If the identity that was read at startup names a cluster, any other node is
// merely still starting, and the error wraps [replog.ErrNoLeader], so that the request is retried. Otherwise, and
// also before the identity has been read, it matches [ErrNoCluster].
func (n *Node) NotJoinedError() error {
	if err := n.HeldErr(); err != nil {
		return err
	}
	if n.clusterAtStart.Load() != nil {
		return cause.CatchingUp.New(
			"%w: the node is still starting, and has not connected to its cluster", replog.ErrNoLeader)
	}
	err := ErrNoCluster
	if cluster, ok := n.HostCluster(); ok {
		// The verb %.0w wraps ErrNoCluster but omits its text. That text advises creating a cluster, which
		// cannot succeed in a log that already contains one.
		err = fmt.Errorf("node: this node is in no cluster yet, but the host program's log has cluster %s: "+
			"join it or, if all its nodes are lost, see docs/repair/restore.md%.0w", cluster.ID, ErrNoCluster)
	}
	if n.deviceHasDKEK {
		return fmt.Errorf(
			"%w. The node's device already holds a DKEK. If the node was in a cluster, "+
				"its data directory may not be mounted: stop the node, mount the directory, and start it again", err)
	}
	return err
}

// HostCluster returns the cluster that is recorded in the host program's log, or false if there is none. The
// program applies its log to [Config.HostReplica] regardless of the node's membership, so a node can see a
// cluster that other instances of the program have created, and that it has not joined.
func (n *Node) HostCluster() (*fsm.Cluster, bool) {
	if n.config.HostReplica == nil {
		return nil, false
	}
	return hostlog.ReplicaState(n.config.HostReplica).Machine.State().Cluster()
}
