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
	// NotLeaderError says that this member does not lead. Leader is the [Peer] that does,
	// or zero if it is unknown.
	NotLeaderError = replog.NotLeaderError
	// Peer is a member of the log. ID is its node ID, and Addr the host:port at which
	// it can be reached.
	Peer = replog.Peer
	// RefusedError is a command that the leader found invalid, for the reason in Cause.
	// It was not appended. Repeating it does not help.
	RefusedError = replog.RefusedError
	// BehindMarkError refuses a start, because entries are missing. This node has already applied
	// entries up to Mark in Incarnation of the cluster, but its log and snapshots end at Last.
	BehindMarkError = replog.BehindMarkError
	// ForeignLogError refuses a log or snapshot at Path that belongs to Owner, and not to Self.
	ForeignLogError = replog.ForeignLogError
	// DamagedLogError refuses a log or snapshot at Path that cannot be read completely.
	DamagedLogError = replog.DamagedLogError
)
