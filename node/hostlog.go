package node

import (
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/host"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// The types through which a host program lets its embedded nodes (custodians) use its Raft log. Package host
// documents their fields and methods.
type (
	// HostLog is the replicated log of a program that embeds the node. The node uses it instead
	// of its own Raft group: see [Replica]. [OnRaft] implements it for hashicorp/raft, and the
	// module node/etcdraft for etcd-io/raft.
	HostLog = host.HostLog
	// HostTerm is an optional interface for a [HostLog] that can report its Raft term. With it, reads and idle
	// nodes add no log entries.
	HostTerm = host.HostTerm
	// HostTransfer is an optional interface for a [HostLog] that can transfer its leadership. [Node.HandOnLead]
	// requires it.
	HostTransfer = host.HostTransfer
	// HostMember is a member of a host's log.
	HostMember = host.HostMember
	// RaftOptions configure how the node uses a host's hashicorp/raft.
	RaftOptions = host.RaftOptions
	// RaftTransport is a host's hashicorp/raft transport, as wrapped by [GuardHeartbeats].
	RaftTransport = host.RaftTransport
)

// Error types that concern a host's log, for use with errors.As.
type (
	// HostRestoredError is returned for every change after the host's log was restored to an earlier state,
	// for example from a backup. The operators must then restore the cluster. It has one field:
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

// OnRaft returns a [HostLog] that uses the host's hashicorp/raft instance. For each entry that a node has appended,
// the host's state machine must return the result of [Replica.Apply]. Idle nodes append no entries. Reads may append
// empty entries after an election and while changes are in progress.
//
// Wrap the host's transport with [GuardHeartbeats], or the states of its servers can diverge.
//
// Give the host's network transport a MaxRPCsInFlight of 1. With more, hashicorp/raft can deadlock
// after a follower has refused an entry: it sends that follower no more entries, and never shuts down.
//
// [NewRaft] takes both precautions, and others.
func OnRaft(r *raft.Raft, options RaftOptions) HostLog { return hostlog.OnRaft(r, options) }

// NewRaft replaces raft.NewRaft in a host program, and takes the same arguments. It applies these precautions:
//
//   - It wraps transport with [GuardHeartbeats]. Pass a transport that is not wrapped yet.
//   - It turns off pipelining, as a MaxRPCsInFlight of 1 does, because a pipeline can deadlock the leader.
//   - It writes the candidate of a vote to stable before the term. In Raft's own order, a crash between the two writes
//     can lead to the election of a server that is missing committed entries.
//   - It keeps a follower from installing a snapshot that is older than its state, and from applying uncommitted
//     entries. If what it has applied conflicts with the leader's log, it logs that and shuts Raft down.
//   - It shuts Raft down if the leader cannot store a change of the configuration, which Raft would adopt anyway,
//     or if a follower cannot replace uncommitted entries. Restart the server then.
//   - It lowers CommitTimeout to at most 10 ms, so that followers soon learn of a revocation. config is not modified.
//   - It fails if NoSnapshotRestoreOnStart is set, because the nodes' state is held in memory.
//
// The stored formats and the messages between servers are unchanged, so servers can adopt NewRaft one at a time.
func NewRaft(config *raft.Config, machine raft.FSM, logs raft.LogStore, stable raft.StableStore,
	snapshots raft.SnapshotStore, transport raft.Transport) (*raft.Raft, error) {
	return replog.NewHostRaft(config, machine, logs, stable, snapshots, transport)
}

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
