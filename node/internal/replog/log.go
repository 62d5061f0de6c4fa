// Package replog is the replicated log: an ordered list of commands that a majority of the members
// holds, applied on each of them to a [Machine]. [OpenRaft] starts a node's own Raft group;
// package hostlog uses the log of a program around the node instead. This package does not know
// what a command means.
package replog

import (
	"context"
	"errors"
	"io"
	"time"
)

// Log is the only interface between package node and replication: an ordered list of commands that
// a majority holds, applied to the state on every member. [Raft] implements it with a Raft group
// of the node's own, package hostlog with the log of a host.
//
// All methods may be called concurrently. A method that waits ends with its context. A context
// without a deadline gets the log's own.
type Log interface {
	// Propose appends the command and returns when it is applied on this member, which need not be
	// the leader. A command carries a request ID that the state remembers, so repeating the same
	// bytes is harmless. An error is one of three: [ErrNotAppended], which also wraps the reason
	// (the command may be tried again), [ErrOutcomeUnknown] (try again with the same bytes), or
	// the reason for which Stamp refused the command.
	Propose(ctx context.Context, command []byte) (AppliedCommand, error)
	// ProposeAsLeader is Propose on the leader itself, as for a command that another member forwards.
	// On any other member it fails with ErrNotAppended and [NotLeaderError].
	ProposeAsLeader(ctx context.Context, command []byte) (AppliedCommand, error)

	// ReadBarrier returns when the local state contains everything that was acknowledged anywhere
	// before the call. Reading the state afterwards is a linearizable read. It returns the index
	// that was waited for.
	ReadBarrier(ctx context.Context) (uint64, error)
	// ReadIndex is the leader's part of ReadBarrier. It returns the index that a reader's state
	// must reach.
	ReadIndex(ctx context.Context, asker ReadRequester) (uint64, error)

	// Leader returns the leader, as far as this member knows.
	Leader() (Peer, bool)
	// AwaitLeader reports whether a leader is known. It waits for one as Propose does: not at all if there
	// has been none for longer than an election takes.
	AwaitLeader(ctx context.Context) bool
	// IsLeader reports whether this member leads and has finished taking over.
	IsLeader() bool
	// LeaderChanged returns a channel that is closed when the result of Leader or IsLeader may
	// have changed.
	LeaderChanged() <-chan struct{}

	// AppliedIndex returns the index of the last entry that the local state contains.
	AppliedIndex() uint64
	// AppliedChanged returns a channel that is closed when AppliedIndex next grows.
	AppliedChanged() <-chan struct{}
	// WaitApplied returns when the local state contains the entry with an index that Propose or
	// ReadIndex returned. It fails with [ErrDisk] if the entry cannot arrive because this node's
	// disk takes none.
	WaitApplied(ctx context.Context, index uint64) error
	// SyncAppliedIndex returns when the mark on disk says that this node has applied the entry. That comes
	// before the node acts on a Release, Destroy or Abort.
	SyncAppliedIndex(index uint64) error

	// Started returns a channel that is closed when the log is available: a host may start its log
	// after the node was opened.
	Started() <-chan struct{}
	// LastIndexAtOpen returns the index at which this node's copy of the log ended when it was opened.
	// Anything that this node did before was based on a state up to that index.
	LastIndexAtOpen() uint64

	// LastContact returns when this member last knew of a majority, or zero if it has not since it
	// was opened. CurrentAsOf returns the time up to which the state has everything that this member
	// heard of.
	LastContact() time.Time
	CurrentAsOf() time.Time
	// DiskErr says why this member cannot take part in changes now, or nil.
	DiskErr() error
	// SnapshotWriteErr says which large file cannot be written and why, while the log itself works, or
	// nil.
	SnapshotWriteErr() error

	Stats() Stats
	// Err says why the log has stopped permanently, or nil.
	Err() error
	// Close ends replication on this member. It hands leadership over if that is quick, and then
	// closes Raft, the transport and the stores, in this order.
	Close(ctx context.Context) error
}

// Machine is the state that the log is applied to. The log calls Apply, Snapshot
// and Restore from one goroutine.
type Machine interface {
	// Apply applies the committed command at this index. A fatal error (a kind
	// that this binary does not know) stops the log: nothing after it is applied.
	Apply(index uint64, command []byte) (result any, fatal error)
	// Snapshot returns the current state without delay. The snapshot is written while later
	// commands are applied, and may be written more than once.
	Snapshot() (io.WriterTo, error)
	// CheckSnapshotCluster refuses a snapshot of another cluster. It reads only the beginning of the snapshot.
	CheckSnapshotCluster(r io.Reader) error
	// Restore replaces the state by that of a snapshot, or fails and leaves the state unchanged.
	Restore(r io.Reader) error
	// Incarnation returns the cluster's incarnation according to the state.
	Incarnation() uint64
	// AppliedIndex returns the index of the last command in the state, also after a Restore.
	AppliedIndex() uint64
}

// PeerClient are the requests that the log sends to other members. There, the method of the same
// name answers. If the command was certainly not appended (no connection, for example), the error
// wraps [ErrNotAppended]. Any other error of ProposeHere counts as ErrOutcomeUnknown, unless the
// other member refused the command. An error that the other member itself returned for ReadIndex
// is an remoteError.
type PeerClient interface {
	ForwardProposal(ctx context.Context, leader Peer, command []byte) (AppliedCommand, error)
	ReadIndex(ctx context.Context, leader Peer, term uint64) (uint64, error) // term: see [ReadRequester]
	AppliedIndex(ctx context.Context, peer Peer) (uint64, error)
}

// remoteError is an error that another member returned, which shows that it can be reached.
type remoteError struct{ error }

func (e *remoteError) Unwrap() error { return e.error }

// MarkRemoteError marks an error as one that the other member itself returned.
func MarkRemoteError(err error) error { return &remoteError{err} }

// Peer names a member of the log.
type Peer struct {
	ID   string // the node ID
	Addr string // host:port at which it can be reached
}

// AppliedCommand is a command that was committed and applied.
type AppliedCommand struct {
	Index  uint64 // its place in the log
	Result any    // what the state's Apply returned
}

// The log's errors, for errors.Is.
var (
	// ErrNotAppended: the command was certainly not appended. The error also wraps the reason.
	ErrNotAppended = errors.New("not appended")
	// ErrOutcomeUnknown: the command may have been appended, or may still be.
	ErrOutcomeUnknown = errors.New("outcome unknown: repeat the same request")
	// ErrNoLeader: no leader is known, so no majority of members is in reach.
	ErrNoLeader = errors.New("no leader: a majority of the members is not in reach")
	// ErrRemoved: this node is no longer a member.
	ErrRemoved = errors.New("this node was removed from the cluster and does not come back under its ID. It can join as a new node: " +
		"stop it, move its data folder away, start it with an empty data folder, and give it a token: " +
		"nodectl cluster token at another node, then nodectl cluster join at this one")
	// ErrClosed: the node was closed.
	ErrClosed = errors.New("the node is closed")
	// ErrInitialised: a cluster was already created or joined in this data folder.
	ErrInitialised = errors.New("this data folder already belongs to a cluster")
	// ErrTooLarge: a command is longer than 64 KiB.
	ErrTooLarge = errors.New("command too large")
)

// NotLeaderError says that this member does not lead, and who does.
type NotLeaderError struct {
	Leader Peer // zero if not known
}

func (e *NotLeaderError) Error() string {
	if e.Leader == (Peer{}) {
		return "this node does not lead, and knows no leader"
	}
	return "this node does not lead: node " + e.Leader.ID + " at " + e.Leader.Addr + " does"
}

// Is makes the error an [ErrNoLeader] if no leader is known.
func (e *NotLeaderError) Is(target error) bool {
	return target == ErrNotLeader || target == ErrNoLeader && e.Leader == (Peer{})
}

// ErrNotLeader matches every NotLeaderError, also one that another member sent.
var ErrNotLeader = errors.New("this node does not lead")

// ErrHostRestored stands for a [HostRestoredError] in answers to other members and in the API.
var ErrHostRestored = errors.New("the host's log was put back")
