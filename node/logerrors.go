package node

import (
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// The errors of the log. Test them with errors.Is.
var (
	// ErrNotAppended: the command was certainly not appended. The error also wraps the reason.
	ErrNotAppended = replog.ErrNotAppended
	// ErrOutcomeUnknown: the command may have been appended, or may still be appended.
	ErrOutcomeUnknown = replog.ErrOutcomeUnknown
	// ErrNoLeader: no leader is known, so no majority of members can be reached. On a host's log it
	// may also be a [HostLeaderError].
	ErrNoLeader = replog.ErrNoLeader
	// ErrRemoved: this node is no longer a member.
	ErrRemoved = replog.ErrRemoved
	// ErrRestoreAbandoned: this node has stopped, because it has carried out a restore and a majority runs without that.
	ErrRestoreAbandoned = replog.ErrRestoreAbandoned
	// ErrClosed: the node was closed.
	ErrClosed = replog.ErrClosed
	// ErrInitialised: a cluster was already created or joined in this data folder.
	ErrInitialised = replog.ErrInitialised
	// ErrTooLarge: a command is longer than 64 KiB.
	ErrTooLarge = replog.ErrTooLarge
	// ErrDisk: this node cannot write its log, because its disk is full or failing. It still
	// serves what it has, accepts no change, and recovers automatically when it can write again.
	ErrDisk = replog.ErrDisk
	// ErrNoSection: the snapshot that a host gave to [Replica.Restore] continues with data of the
	// host, and not with a section of the custodians. Such a snapshot may be older than they are.
	ErrNoSection = hostlog.ErrNoSection
)

// Errors with more details, found with errors.As.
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
	// BehindMarkError prevents a node from starting because it has applied entries that are no longer in its
	// log or snapshots. Its fields are:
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
