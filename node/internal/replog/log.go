package replog

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// A Log is one member's access to the replicated log. It orders commands and applies them to the
// member's [Machine], which the comments below call the local state.
//
// There are two implementations. [Raft] runs a Raft group that consists of the cluster's nodes. Package
// hostlog is for nodes that are embedded in a host program with a Raft log of its own: it appends the
// commands to that program's log.
//
// All methods are safe for concurrent use. Except for Close, a method that takes a context stops
// waiting when the context is done. The methods that propose or read apply a default timeout if the
// context has no deadline.
type Log interface {
	// Propose appends a command, and waits until it has been applied to the local state. If this
	// member is not the leader, the command is forwarded. Each command contains a request ID that
	// the state uses to detect duplicates, so it is safe to retry with the same bytes.
	//
	// The error indicates what became of the command:
	//
	//   - [ErrNotAppended]: it is not in the log, and may be retried.
	//   - [ErrOutcomeUnknown]: it may be in the log, so a retry must use the same bytes.
	//   - [RefusedError]: it was rejected, normally by the leader as invalid, and is not in the log.
	//
	// The log of a host program can also return other errors, such as [ErrHostRestored].
	Propose(ctx context.Context, command []byte) (AppliedCommand, error)

	// ProposeAsLeader is like Propose, but never forwards the command. The leader uses it for
	// commands that other members have forwarded. On any other member, it returns an error that
	// wraps [ErrNotAppended] and the reason, normally a [NotLeaderError].
	ProposeAsLeader(ctx context.Context, command []byte) (AppliedCommand, error)

	// ReadBarrier waits until the local state includes every command that any member acknowledged
	// before the call. A subsequent read of the state is therefore linearizable. ReadBarrier returns
	// the index that it waited for.
	ReadBarrier(ctx context.Context) (uint64, error)

	// ReadIndex is the leader's side of ReadBarrier. It returns the index that the requester's state
	// must reach.
	ReadIndex(ctx context.Context, requester ReadRequester) (uint64, error)

	// Leader returns the current leader, and reports whether this member knows of one.
	Leader() (Peer, bool)

	// AwaitLeader waits briefly for a leader, and reports whether one is known. If there has already
	// been no leader for longer than an election should take, it returns at once, as Propose does.
	AwaitLeader(ctx context.Context) bool

	// IsLeader reports whether this member is the leader and is ready to accept commands. A newly
	// elected leader is not ready at once, since it must first apply the entries of earlier terms.
	IsLeader() bool

	// LeaderChanged returns a channel that is closed when the result of Leader or IsLeader may have
	// changed.
	LeaderChanged() <-chan struct{}

	// AppliedIndex returns the index of the last entry that the local state includes.
	AppliedIndex() uint64

	// AppliedChanged returns a channel that is closed when AppliedIndex may have increased.
	AppliedChanged() <-chan struct{}

	// WaitApplied waits until the local state includes the entry at index, which must be an index
	// returned by Propose or ReadIndex. A [Raft] fails with [ErrDisk] if this member is missing the
	// entry and is unable to store it.
	WaitApplied(ctx context.Context, index uint64) error

	// SyncAppliedIndex durably records in the [AppliedIndexFile] that the entry at index has been
	// applied. It fails if the entry has not been applied.
	//
	// A node calls it before it takes an irreversible action because of that entry, such as releasing a
	// share or deleting a key from its device. If the log is later replaced with a copy from before the
	// entry, the file reveals the rollback.
	SyncAppliedIndex(index uint64) error

	// Started returns a channel that is closed once the log is available. A host program may start
	// its log after the node has been opened.
	Started() <-chan struct{}

	// LastIndexAtOpen returns the last index that this member's copy of the log had when it was
	// opened. Whatever the node did in earlier runs was based on entries up to that index.
	LastIndexAtOpen() uint64

	// LastContact estimates the last time at which this member was in contact with a majority, either
	// as the leader or through the leader. The estimate can be somewhat too recent: a host program's
	// log, for example, counts as in contact for as long as it knows a leader. The result is the zero
	// time if this member has not known a leader since the log was opened.
	LastContact() time.Time

	// CurrentAsOf returns the time up to which the local state can be considered current. It is the
	// same as LastContact, except that it stops advancing while this member is missing committed entries. A host
	// program's log cannot detect that. The result is the zero time if the state has not been current since the
	// log was opened.
	CurrentAsOf() time.Time

	// DiskErr returns an error that wraps [ErrDisk] if a disk failure currently prevents this member
	// from taking part in changes. Otherwise it returns nil. A host program's log always returns nil
	// here and from SnapshotWriteErr, because the program monitors its own disk.
	DiskErr() error

	// SnapshotWriteErr returns the reason why this member cannot write a snapshot of its own state,
	// or nil. Such a failure does not in itself prevent the member from taking part in changes.
	SnapshotWriteErr() error

	// Stats returns the log's current status and counters.
	Stats() Stats

	// Err returns the reason why the log has stopped permanently, or nil if it is still running.
	Err() error

	// Close stops replication on this member. If a [Raft] is the leader, it first makes a brief
	// attempt to transfer leadership.
	Close(ctx context.Context) error
}

// A Machine is the state machine to which a [Log] applies commands. The log does not call Apply,
// Snapshot and Restore concurrently.
type Machine interface {
	// Apply applies the committed command at index, and returns the result for the proposer. It
	// returns an error only if the state machine cannot continue, for example because this program
	// does not know the kind of command. The log then stops, and applies no further entries.
	Apply(index uint64, command []byte) (result any, fatalErr error)

	// Snapshot captures the current state, and must return quickly. The snapshot is written while
	// later commands are being applied, and may be written more than once.
	Snapshot() (io.WriterTo, error)

	// CheckSnapshotCluster returns an error if the snapshot in r belongs to another cluster. It reads
	// only the beginning of the snapshot.
	CheckSnapshotCluster(r io.Reader) error

	// Restore replaces the state with the snapshot in r. If it fails, the state is unchanged.
	Restore(r io.Reader) error

	// Incarnation returns the cluster's incarnation as recorded in the state. The incarnation
	// increases each time the cluster is recovered, or restored from a backup.
	Incarnation() uint64

	// AppliedIndex returns the index of the last command that the state includes, whether the command
	// was passed to Apply or was part of a restored snapshot.
	AppliedIndex() uint64
}

// A PeerClient sends requests to the [Log] of another member.
type PeerClient interface {
	// ForwardProposal calls [Log.ProposeAsLeader] on the leader. If the command was certainly not
	// appended, for example because there was no connection, the error must wrap [ErrNotAppended].
	// A [Router] treats any other error as [ErrOutcomeUnknown], except for a [RefusedError] and
	// [ErrHostRestored].
	ForwardProposal(ctx context.Context, leader Peer, command []byte) (AppliedCommand, error)

	// ReadIndex calls [Log.ReadIndex] on the leader. An error that the leader itself returned must be
	// wrapped with [MarkRemoteError].
	//
	// term is this member's current term, or 0 if it is unknown. Before the leader responds, a majority
	// must confirm that it is still the leader. A request from a voter in the leader's term counts as
	// that voter's confirmation.
	ReadIndex(ctx context.Context, leader Peer, term uint64) (uint64, error)

	// AppliedIndex calls [Log.AppliedIndex] on peer.
	AppliedIndex(ctx context.Context, peer Peer) (uint64, error)
}

// A remoteError is an error that another member returned. Unlike a network error, it shows that
// the member is reachable.
type remoteError struct{ error }

func (e *remoteError) Unwrap() error { return e.error }

// MarkRemoteError wraps err to indicate that it is another member's response, and not a failure to
// reach that member.
func MarkRemoteError(err error) error { return &remoteError{err} }

// A Peer identifies a member of the log.
type Peer struct {
	ID   string // node ID
	Addr string // host:port at which the member can be reached
}

// An AppliedCommand describes a command that has been committed and applied.
type AppliedCommand struct {
	Index  uint64 // the command's index in the log
	Result any    // the result of [Machine.Apply]
}

// Errors returned by a [Log]. They are usually wrapped, so test for them with [errors.Is].
var (
	// ErrNotAppended means that a proposed command is certainly not in the log. The returned error
	// also wraps the reason.
	ErrNotAppended = errors.New("the change was not made")

	// ErrOutcomeUnknown means that a proposed command may have been appended, or may yet be.
	ErrOutcomeUnknown = errors.New("outcome unknown: the change may have been made; repeat the same request")

	// ErrNoLeader means that no leader is known, or that the known leader cannot be reached. The log
	// of a host program also uses it if the leader's state is older than this member's.
	ErrNoLeader = errors.New("no leader: cannot reach a quorum (a majority of the members)")

	// ErrRemoved means that this node is no longer a member of the cluster.
	ErrRemoved = errors.New("this node was removed from the cluster and cannot rejoin with its current ID. " +
		hints.For(cause.NodeWasRemoved))

	// ErrClosed means that the node has been closed.
	ErrClosed = errors.New("the node has been shut down")

	// ErrInitialised means that the node has already created or joined a cluster.
	ErrInitialised = errors.New("this data directory already belongs to a cluster")

	// ErrTooLarge means that a command exceeds [MaxCommandSize].
	ErrTooLarge = errors.New("the change is too large for the Raft log")
)

// A NotLeaderError is returned by a member that receives a request which only the leader can serve.
// A newly elected leader may also return it until it has applied the entries of earlier terms.
type NotLeaderError struct {
	Leader Peer // the current leader; zero if none is known
}

func (e *NotLeaderError) Error() string {
	if e.Leader == (Peer{}) {
		return "this node is not the leader, and no leader is known"
	}
	return "this node is not the leader: the leader is node " + e.Leader.ID + " at " + e.Leader.Addr
}

// Is makes the error match [ErrNotLeader], and also [ErrNoLeader] if no leader is known.
func (e *NotLeaderError) Is(target error) bool {
	return target == ErrNotLeader || (target == ErrNoLeader && e.Leader == Peer{})
}

// ErrNotLeader matches every [NotLeaderError]. It exists because an RPC response can carry a sentinel
// error, as a code, but not that type.
var ErrNotLeader = errors.New("this node is not the leader")

// ErrHostRestored means that the host program's log was rolled back, for example to a backup, so
// that the node refuses changes. A hostlog.HostRestoredError wraps it. As with [ErrNotLeader], an RPC
// response can carry the sentinel but not that type.
var ErrHostRestored = errors.New("the host program's Raft log was rolled back")
