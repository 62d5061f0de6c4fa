package node

import (
	"context"
	"fmt"
	"math"
	"path/filepath"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file runs a node on the Raft log of the program that embeds it, called the host. Each Raft server of the host
// embeds one node. The cluster's state is then held in a [Replica], a part of the host's state machine. The host
// attaches its log to the replica once its Raft is running, which may be after the node has been opened.

// initialState returns the state to which the log will be applied. It is empty, unless it belongs to a host's
// replica that has already applied entries.
func (n *Node) initialState(cluster dkek.ClusterID) *state.State {
	if n.config.Replica != nil {
		return hostlog.ReplicaState(n.config.Replica.host)
	}
	return state.New(cluster)
}

// hostReplica returns the replica in the host's state machine, or nil if the node has its own log.
func (n *Node) hostReplica() *hostlog.Replica {
	if n.config.Replica == nil {
		return nil
	}
	return n.config.Replica.host
}

// openHostLog connects the node to the host's log, and starts the background tasks that such a node needs.
func (n *Node) openHostLog(ctx context.Context, m *local.Membership) (*hostlog.Log, error) {
	if cluster, ok := m.State.State().Cluster(); ok && cluster.ID != m.ID {
		return nil, hostlog.ForeignStateError(cluster.ID, m.ID)
	}
	if err := n.members.CheckNoDuplicateProcess(ctx); err != nil {
		return nil, err
	}

	// The applied index file records the highest index that this node has applied. A log that ends before that index
	// was rolled back. The end is unknown until the host has replayed its whole log, so unknownLastIndex disables the
	// check in OpenAppliedIndexFile. Package hostlog checks for a rollback once the replica has caught up.
	const unknownLastIndex = math.MaxUint64
	appliedPath := "" // an empty path selects an in-memory file
	if n.config.Memory == nil {
		appliedPath = filepath.Join(n.config.Dir, "mark")
	}
	mustExist := n.members.Directory.CaughtUpBefore.Load() // the node has applied the log in an earlier run
	appliedFile, err := replog.OpenAppliedIndexFile(appliedPath, mustExist, unknownLastIndex)
	if err != nil {
		return nil, err
	}

	// The host may need a key to decrypt its log, so the node serves keys from its own on-disk copy of the state
	// until the log has been replayed.
	n.loadStateCopy()
	n.local.Go(n.saveStateCopyPeriodically)

	changed := m.State.Watch(fsm.TableCluster)
	n.local.Go(func(ctx context.Context) { n.watchIncarnation(ctx, m.State, changed) })

	peers := members.PeerLogClient{Node: n.local, Directory: n.members.Directory}
	return hostlog.Open(hostlog.Config{
		ID: n.local.ID().String(), Name: n.local.Name(), Replica: n.config.Replica.host, AppliedFile: appliedFile,
		Files: n.local.Files(), Peers: peers, QueryTerm: peers.HostTerm, Logger: n.local.Logger(), Cluster: m.ID,
		Stamp: func(command []byte) ([]byte, error) { return n.stampAndValidate(m, command) },
		MemberByName: func(name string) (replog.Peer, bool) {
			member, ok := local.MemberByName(m.State.State(), name)
			if !ok {
				return replog.Peer{}, false
			}
			return replog.Peer{ID: member.ID.String(), Addr: member.Addr}, true
		},
		NameInState: func() string {
			if own, ok := m.State.State().Member(n.local.ID()); ok {
				return own.Name
			}
			return ""
		},
		Fatal: n.local.StopWithError, Heartbeat: n.heartbeatTimeout(),
	})
}

// watchIncarnation makes the node enumerate the objects in its device again whenever a recovery or restore starts a
// new incarnation. The device may then hold objects from the previous incarnation that belong to no key in the state.
func (n *Node) watchIncarnation(ctx context.Context, replicated *state.State, changed <-chan struct{}) {
	last := state.ViewPosition(replicated.State()).Incarnation
	for {
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
		current := state.ViewPosition(replicated.State()).Incarnation
		if current > last && last != 0 { // 0 means that the state had no cluster yet
			n.device.Slots().Invalidate()
			n.device.RequestProbe()
		}
		last = current
	}
}

// checkHostLeader returns an error if the host's log does not allow this node to create a cluster. The log must not
// contain a cluster yet, and this server must be its leader, because the node knows no other node to which it could
// forward a command. checkHostLeader waits a limited time for the log to be attached and to elect a leader.
func (n *Node) checkHostLeader(ctx context.Context) error {
	if n.config.Replica == nil {
		return nil
	}
	start := time.Now()
	for {
		timeout, timeoutErr := hostlog.AttachTimeout, hostlog.ErrNotAttached
		if log := hostlog.AttachedLog(n.config.Replica.host); log != nil {
			if leader := log.Leader(); leader != "" {
				return n.checkInitUnderLeader(log, leader)
			}
			timeout, timeoutErr = local.ProposeTimeout, replog.ErrNoLeader
		}
		if time.Since(start) > timeout {
			return timeoutErr
		}
		if !wait.Sleep(ctx, members.PollInterval) {
			return timeoutErr // ctx is done
		}
	}
}

// checkInitUnderLeader completes checkHostLeader once the name of the log's leader is known.
func (n *Node) checkInitUnderLeader(log HostLog, leader string) error {
	cluster, hasCluster := hostlog.ReplicaState(n.config.Replica.host).Machine.State().Cluster()
	switch {
	case leader == n.local.Name() && hasCluster:
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the host program's Raft log already contains "+
			"cluster %s: join this node to that cluster; if all its nodes are lost, see docs/repair/restore.md",
			cluster.ID)}
	case leader == n.local.Name():
		return nil
	case !members.HasHostMember(log.Members(), n.local.Name()):
		message := fmt.Sprintf("node %.63s is not in the host program's Raft group, whose leader is %.63s: "+
			"add the node to the group first; if it is already there under another ID, "+
			"Config.Name must match that ID or the name that RaftOptions.Name returns for it",
			n.local.Name(), leader)
		return &fsm.Error{Code: fsm.WrongState, Message: message}
	default:
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"the host program's Raft leader is %.63s: create the cluster on that node, then join this node to it",
			leader)}
	}
}
