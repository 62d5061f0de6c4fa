// Package host defines what a program provides so that its embedded nodes use its replicated log instead
// of a Raft group of their own. It is for authors of an adapter to another Raft library. Package node
// exports the same types under the same names. Its API is stable.
//
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// The program that embeds the nodes is the host program. Each member of its Raft group runs one node.
// An adapter implements [HostLog], and optionally [HostTerm] and [HostTransfer]. Adapters already exist
// for hashicorp/raft (node.OnRaft) and etcd-io/raft (the module node/etcdraft). The host program's state
// machine passes the nodes' committed entries to node.Replica, which holds their replicated state.
package host

import (
	"context"

	"github.com/hashicorp/raft"
)

// A HostLog is the replicated log of the host program.
//
// A node trusts the log no more than it trusts its own Raft group: the log orders and stores the
// nodes' commands, but cannot make a node release its share. The host program may drop, duplicate and
// reorder proposals. However, all members must apply the same entry at each index.
//
// All methods must be safe for concurrent use, including any number of simultaneous calls to Append
// and Barrier. Those two methods must return when their context is done. Append must also return
// when this member loses leadership.
//
// If the log also implements [HostTerm], idle nodes add no entries to it. Otherwise each node
// periodically requests a Barrier to confirm that its state is current. The interval is one 60th of
// the cluster's stale-for setting, so one minute if that is an hour. The leader may also call Barrier
// before it rejects a change.
type HostLog interface {
	// Append appends an entry of at most 64 KiB and waits until this member has applied it. It is
	// called on the leader, and returns the entry's index and the result of node.Replica.Apply.
	//
	// An error that wraps node.ErrNotAppended guarantees that the entry was not appended. After any
	// other error the outcome is unknown: the entry may have been appended, or may be appended later.
	Append(ctx context.Context, entry []byte) (index uint64, result any, err error)

	// Barrier returns nil once it has confirmed that this member has been the leader since the call
	// began, and has applied all entries committed before then. It may append an entry to do so.
	Barrier(ctx context.Context) error

	// Leader returns the [HostMember.Name] of the leader, or "" if this member knows of no leader.
	// It must return "" within seconds after this member has lost contact with a majority.
	Leader() string

	// Members returns the members in the latest Raft configuration known to this member.
	Members() []HostMember

	// Changed returns a channel that is closed when the result of Leader or Members may have
	// changed. To avoid missing a change, call Changed before those methods.
	Changed() <-chan struct{}

	// LastIndex returns the index of the last entry in this member's log or snapshot.
	LastIndex() uint64
}

// HostTerm is an optional interface for a [HostLog] that can report its Raft term. With it, reads and
// idle nodes add no entries to the log, because the nodes on a majority of the voters confirm the term
// instead. The log returned by node.OnRaft implements it.
type HostTerm interface {
	// Term returns the latest term known to this member, or 0 if its Raft instance has stopped. If
	// the member votes in a term, Term must reflect that term before the vote is counted.
	//
	// A HostLog with this method must not append an entry after Append has returned an error for it.
	Term() uint64
}

// HostTransfer is an optional interface for a [HostLog] that can transfer leadership to another member.
// node.Node.HandOnLead requires it. The logs of node.OnRaft and the module node/etcdraft implement it.
type HostTransfer interface {
	// MayTransfer reports whether this member may call Transfer now. If an attempt stalls the log,
	// MayTransfer should return false for some time after a failed transfer.
	MayTransfer() bool

	// Transfer transfers leadership to the named member, and returns an error if that fails. It is
	// called on the leader, and must return when ctx is done.
	Transfer(ctx context.Context, name string) error
}

// A HostMember is a member of the host program's Raft group.
type HostMember struct {
	// Name is the node.Config.Name of the member's node, or "" if that is unknown. While any name is
	// unknown, no node is removed automatically.
	Name string
	// Voter reports whether the member votes in Raft.
	Voter bool
}

// RaftOptions configures how node.OnRaft uses the host program's hashicorp/raft instance.
type RaftOptions struct {
	// Tag marks a node's entry before it is appended, so that the host program's state machine can
	// distinguish it from its own entries. The state machine must pass the original, untagged bytes
	// to node.Replica.Apply. If Tag is nil, entries are appended unchanged.
	Tag func(entry []byte) []byte

	// Name returns the node.Config.Name of the node that runs on a Raft server. If Name is nil, the
	// server's ID is used.
	//
	// A server's name must never change, because a node whose name matches no server is removed from
	// its cluster after node.Config.RemoveAfter. For an unknown server, Name must return "", which
	// suspends all such removals.
	Name func(raft.ServerID) string
}
