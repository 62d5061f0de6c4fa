// Package host defines what a program provides so that its embedded nodes use its replicated log instead
// of a Raft group of their own. It is for authors of an adapter to another Raft library. Package node
// exports the same types under the same names. Its API is stable.
//
// For a program on hashicorp/raft, node.OnRaft makes the [HostLog]; for one on etcd-io/raft, the
// module node/etcdraft does. node.Replica is the other part: the custodians' part of the program's state.
package host

import (
	"context"

	"github.com/hashicorp/raft"
)

// HostLog is the replicated log of the program.
//
// The node trusts it no more than it trusts Raft: the log orders and keeps what the custodians
// agree on, and cannot make any of them give away its share. A program may drop, repeat and reorder
// what was proposed. It must not apply an entry that another member does not apply at the same
// index.
//
// All methods may be called concurrently, with any number of calls of Append and Barrier at the
// same time. These two must return when their context ends, and Append also when this member loses
// the lead.
//
// Idle custodians add no entries to a log that is a [HostTerm] too. For any other log each of them asks
// for a Barrier once a minute, to know that its state is current. If the cluster's stale-for is not
// an hour, it asks once in a 60th of that. The leader may also ask for one before it refuses a change.
type HostLog interface {
	// Append is called on the leader. It appends an entry of at most 64 KiB, and returns when this
	// member has applied it: the entry's index, and what node.Replica.Apply returned for it. An error
	// that wraps node.ErrNotAppended says that the entry was certainly not appended. After any other
	// error it may have been appended, or may still be.
	Append(ctx context.Context, entry []byte) (index uint64, result any, err error)
	// Barrier returns nil when this member has led since the call began, and has applied
	// everything that was committed before. It may cost an entry in the log.
	Barrier(ctx context.Context) error
	// Leader returns the Name of the leader, as far as this member knows, or "" if there is none.
	// It must return "" within seconds after this member has lost contact with a majority.
	Leader() string
	// Members returns the members of the newest configuration that this member knows.
	Members() []HostMember
	// Changed returns a channel that is closed when the result of Leader or Members may have
	// changed. Call it before you call them.
	Changed() <-chan struct{}
	// LastIndex returns the index of the last entry in this member's log or snapshot.
	LastIndex() uint64
}

// HostTerm is for a [HostLog] that can also tell its Raft term. Then reads and idle custodians cost the
// program no entries: custodians of a majority of the voters confirm the term instead. The log of
// node.OnRaft is one.
type HostTerm interface {
	// Term returns the latest term that this member knows, or 0 if its Raft has stopped. A member
	// that votes in a term must know that term before its vote counts.
	//
	// A HostLog with this method must not append an entry after Append has returned an error for it.
	Term() uint64
}

// HostTransfer is for a [HostLog] that can also make another member lead, as those of node.OnRaft and
// of the module node/etcdraft can. node.Node.HandOnLead needs it.
type HostTransfer interface {
	// MayTransfer reports whether this member may call Transfer now. It should be false for some time
	// after a transfer that failed, if each one holds up the log.
	MayTransfer() bool
	// Transfer is called on the leader. It makes the member with this name lead, and returns an error
	// if that has failed. It must return when its context ends.
	Transfer(ctx context.Context, name string) error
}

// HostMember is a member of the program's log.
type HostMember struct {
	Name  string // node.Config.Name of its custodian; "": not known, and then no custodian is removed
	Voter bool
}

// RaftOptions say how node.OnRaft uses a program's hashicorp/raft.
type RaftOptions struct {
	// Tag marks an entry as one for the custodians, so that the program's state machine can tell it
	// from its own. node.Replica.Apply must get the bytes that Tag was given. Nil leaves entries as
	// they are.
	Tag func(entry []byte) []byte
	// Name returns the node.Config.Name of the custodian that runs with a server; nil: the server's
	// ID. It must never change: a custodian whose name no server has is removed from its cluster
	// after node.Config.RemoveAfter. For a server that it does not know it returns "", and then no
	// custodian is removed.
	Name func(raft.ServerID) string
}
