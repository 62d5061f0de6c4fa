package node

import (
	"io"

	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// Replica is the cluster's replicated state, as a component of the host program's own state machine. It lets a
// program that already runs a Raft group embed nodes without running a second group. At each start, the host
// creates a Replica before it starts Raft, adds it to its state machine, and passes it to [Open] in
// [Config].Replica:
//
//	replica := node.NewReplica()
//	// The host's FSM passes the entries from HostLog.Append to replica.Apply, writes
//	// replica.Snapshot as a section of its snapshots, and passes that section to replica.Restore.
//	r, err := node.NewRaft(config, &fsm{custody: replica}, ..., transport)
//	replica.Attach(node.OnRaft(r, node.RaftOptions{...}))
//	n, err := node.Open(ctx, node.Config{Replica: replica, ...})
//
// The node may be opened before Raft if the host needs a key to read its log: see [Node.KeepState]. The host
// and the replica keep running if the node fails to open, is sealed or is closed. The replica never blocks on
// a device, a disk or the network.
//
// The host decides which server is the leader. If the leader has no node in the cluster, or its node does not
// respond, no key can be created anywhere. A process whose [Node.Ready] returns an error must therefore
// transfer leadership away. Run [Node.HandOnLead] to do that.
//
// Some hosts also read their log or snapshots outside Raft, for example to recover from the loss of a majority.
// Such code must also pass the cluster's entries and snapshot section to a Replica. Otherwise they will be
// missing from the snapshot that it writes.
//
// Mark the cluster's entries with a tag byte with which none of the host's entries begins, and remove it before Apply.
// A decoder may read past the host's part of a snapshot: after a json.Decoder, restore the replica from
// io.MultiReader(decoder.Buffered(), content).
//
// A build of the host that embeds no node may be unable to read a snapshot with the section, even an empty one. If so,
// omit the section until all servers are upgraded. To block the set-up until then, have HostLog.Append return an
// error that wraps [ErrNotAppended].
//
// Before the host restores a backup, it must check that the section comes from the current cluster. A rebuilt cluster
// is a new one, so read the host's data and wrapped data keys from an older backup, and propose them as new entries.
//
// nodectl cluster setup waits until the node whose name sorts first is the leader. If the log does not implement
// [HostTransfer], transfer the leadership yourself.
//
// Apply, Snapshot and Restore must not be called concurrently. Raft calls them one at a time.
type Replica struct{ host *hostlog.Replica }

// NewReplica returns a Replica with an empty state, as at the beginning of a log.
func NewReplica() *Replica { return &Replica{hostlog.NewReplica()} }

// Attach sets the log from which the replica gets its entries. It panics if it is called twice.
func (r *Replica) Attach(log HostLog) { r.host.Attach(log) }

// Apply applies a committed entry. entry holds the bytes that were passed to [HostLog].Append, and index is its
// position in the host's log. The result is opaque, and the host returns it from that call to Append.
//
// If this build cannot interpret the entry, or if index is not greater than the previous index, the node stops
// with an error. The host keeps running, and its snapshots retain this entry and all later ones for a build
// that can apply them.
func (r *Replica) Apply(index uint64, entry []byte) any { return r.host.Apply(index, entry) }

// Snapshot captures the current state, for the host to write as a section of its own snapshot. It returns
// immediately. The result can be written any number of times, even while later entries are being applied.
func (r *Replica) Snapshot() io.WriterTo { return r.host.Snapshot() }

// Restore replaces the state with a section that [Replica.Snapshot] produced on any member. Call it for every
// snapshot that the host restores. It does not read past the end of the section. After an error the state is
// unchanged, and the host must not continue from this snapshot.
//
// Snapshots that the host wrote before it embedded nodes have no section. If such a snapshot ends where the
// section would begin, pass the exhausted reader: empty input represents an empty state. If other data of the
// host follows instead, Restore consumes up to 8 bytes of it and returns [ErrNoSection]. A host that knows the
// snapshot to be that old should then call Restore again with an empty reader, and reread its own data from
// the start of that data.
//
// A section of another cluster stops the open node with a [ForeignLogError], and Restore returns nil.
//
// If the state is rolled back because the host was restored from a backup, or is replaced with an empty state,
// the node detects this at the log's next read barrier: see [HostRestoredError].
//
// A host that encrypts values with node/envelope must call Sealer.Restored after Restore and before it
// acknowledges writes. Otherwise a value that is sealed within the next second can use a data key that the
// restored state does not contain. That value is lost if the process exits before the data key has been stored
// again, which may never be possible: see package envelope.
func (r *Replica) Restore(from io.Reader) error { return r.host.Restore(from) }
