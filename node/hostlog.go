package node

import (
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/host"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// What a program provides so that its custodians use its log. Package host describes the fields and
// methods.
type (
	// HostLog is the replicated log of a program that embeds the node. The node uses it instead
	// of its own Raft group: see [Replica]. [OnRaft] makes one from a hashicorp/raft, and the
	// module node/etcdraft makes one from an etcd-io/raft.
	HostLog = host.HostLog
	// HostTerm is for a [HostLog] that can also tell its Raft term. Reads and idle custodians
	// then add no entries.
	HostTerm = host.HostTerm
	// HostTransfer is for a [HostLog] that can also make another member lead. [Node.HandOnLead]
	// needs it.
	HostTransfer = host.HostTransfer
	// HostMember is a member of a host's log.
	HostMember = host.HostMember
	// RaftOptions say how the node uses a host's hashicorp/raft.
	RaftOptions = host.RaftOptions
	// RaftTransport is a host's hashicorp/raft transport, as wrapped by [GuardHeartbeats].
	RaftTransport = host.RaftTransport
)

// Errors about a host's log, found with errors.As.
type (
	// HostRestoredError is returned for every change after the host's log was restored to an earlier state,
	// for example from a backup. Continue with [Node.PlanNewIncarnation]. It has one field:
	//
	//	Had uint64 // the index of the last entry that this node had applied
	HostRestoredError = hostlog.HostRestoredError
	// HostLeaderError reports that the leader of the host's log cannot serve a change or a current read,
	// because it has no node in this cluster or its node does not respond. It matches [ErrNoLeader]. Its
	// fields are:
	//
	//	Leader string // the name of the member that leads
	//	Cause  error  // why its node does not respond, or nil if it has no node in this cluster
	HostLeaderError = hostlog.HostLeaderError
)

// OnRaft makes a [HostLog] from a host's Raft group. For an entry of the custodians, the
// host's state machine must return the result of [Replica.Apply]. Idle custodians add no
// entries. After an election and during changes, reads can cost entries without data.
//
// Wrap the host's transport with [GuardHeartbeats], or the states of its servers can diverge.
//
// Give the host's network transport a MaxRPCsInFlight of 1. With more, hashicorp/raft can deadlock
// after a follower has refused an entry: it sends that follower no more entries, and never shuts down.
func OnRaft(r *raft.Raft, options RaftOptions) HostLog { return hostlog.OnRaft(r, options) }

// GuardHeartbeats wraps the transport of a host's hashicorp/raft. Pass the result to raft.NewRaft,
// and then call its Attach method.
//
// hashicorp/raft, up to at least version 1.8.0, handles heartbeats outside its main loop, where they
// can change the term and the role. A deposed leader can then apply a command that was never
// committed, and a follower can confirm a stale read. The wrapper sends every heartbeat that could
// change either through the loop. Heartbeats from a follower's current leader still do not wait
// while the follower writes entries or a snapshot. The messages between servers are unchanged, so
// servers can adopt the wrapper one at a time.
//
// The result implements raft.WithPreVote and raft.WithPeers if transport does. To connect
// raft.InmemTransports to each other, pass the unwrapped ones to Connect.
func GuardHeartbeats(transport raft.Transport) RaftTransport {
	return replog.GuardHeartbeats(transport)
}
