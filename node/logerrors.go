package node

import (
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Errors of the replicated log. Test for them with errors.Is.
//
// A host is a program that embeds a node. It may supply its own Raft log in place of the node's.
var (
	// ErrNotAppended indicates that the command was certainly not appended. The error also wraps the reason.
	ErrNotAppended = replog.ErrNotAppended
	// ErrOutcomeUnknown indicates that the command may have been appended, or may still be appended.
	ErrOutcomeUnknown = replog.ErrOutcomeUnknown
	// ErrNoLeader indicates that no leader is known, usually because a majority of the members is unreachable.
	// On a host's log, the error may be a [HostLeaderError].
	ErrNoLeader = replog.ErrNoLeader
	// ErrRemoved indicates that this node is no longer a member.
	ErrRemoved = replog.ErrRemoved
	// ErrRestoreAbandoned indicates that this node has stopped because it restored a backup, but a majority of the
	// members is running without that restore.
	ErrRestoreAbandoned = replog.ErrRestoreAbandoned
	// ErrClosed indicates that the node was closed.
	ErrClosed = replog.ErrClosed
	// ErrInitialised indicates that a cluster was already created or joined with this data directory.
	ErrInitialised = replog.ErrInitialised
	// ErrTooLarge indicates that a command is longer than 64 KiB.
	ErrTooLarge = replog.ErrTooLarge
	// ErrDisk indicates that this node cannot write its log, because its disk is full or failing. The node still
	// serves its current state but accepts no changes. It recovers automatically once it can write again.
	ErrDisk = replog.ErrDisk
	// ErrNoSection indicates that [Replica.Restore] found the host's data where it expected the output of
	// [Replica.Snapshot]. The snapshot may date from before the host embedded any nodes.
	ErrNoSection = hostlog.ErrNoSection
)

// Log error types that carry details, for use with errors.As.
type (
	// NotLeaderError reports that a request needs the leader, and this member is not the leader. It matches
	// [ErrNoLeader] if no leader is known. It has one field:
	//
	//	Leader Peer // the current leader, or the zero value if none is known
	NotLeaderError = replog.NotLeaderError
	// Peer identifies a member of the log. Its fields are:
	//
	//	ID   string // the node ID
	//	Addr string // the host:port at which the member can be reached
	Peer = replog.Peer
	// RefusedError reports that a command was rejected as invalid. The command was not appended to the log,
	// and should not be retried. It has one field:
	//
	//	Cause error // the reason, which Unwrap returns
	RefusedError = replog.RefusedError
	// BehindMarkError prevents a node from using its log, because it has applied entries that are no longer in the
	// log or its snapshots. [Node.Ready] returns it with [ErrHeld]. Its fields are:
	//
	//	Mark        uint64 // the index up to which the node has applied entries
	//	Incarnation uint64 // the incarnation of the cluster in which it applied them
	//	Last        uint64 // the last index in its log and snapshots
	BehindMarkError = replog.BehindMarkError
	// ForeignLogError prevents a node from using a log or snapshot of another node or cluster. Its fields are:
	//
	//	Path  string // the directory of the log, or a description such as "a snapshot"
	//	Owner string // a description of the owner that is recorded there
	//	Self  string // a description of this node
	ForeignLogError = replog.ForeignLogError
	// DamagedLogError reports that part of the log or of a snapshot cannot be read, or differs from what was
	// written. Its fields are:
	//
	//	Path  string // the damaged file or directory
	//	Cause error  // the reason, which Unwrap returns
	DamagedLogError = replog.DamagedLogError
)
