package node

import (
	"io"

	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// Replica is the custodians' part of a host's own state machine. A program that runs a Raft group
// needs no second one for its custodians. At each start it makes a Replica before its Raft, makes
// it a part of its state machine, and opens the node with it ([Config].Replica).
//
//	replica := node.NewReplica()
//	// The host's FSM passes on: Apply of its entries that came from HostLog.Append, a
//	// section of its snapshots, and that section of what it restores.
//	guarded := node.GuardHeartbeats(transport)
//	r, err := raft.NewRaft(config, &fsm{custody: replica}, ..., guarded)
//	guarded.Attach(r)
//	replica.Attach(node.OnRaft(r, node.RaftOptions{...}))
//	n, err := node.Open(ctx, node.Config{Replica: replica, ...})
//
// The node may be opened earlier, to read a key that the host's log needs: see [Node.KeepState].
// If the node fails to open, is sealed or closes, the host goes on, and so does the replica.
// Nothing in the replica waits for a device, a disk or the network.
//
// The host decides which member leads. While one leads that has no custodian in the cluster, or whose
// custodian does not answer, no key can be made anywhere. So a process whose [Node.Ready] is not nil
// must hand on the lead: run [Node.HandOnLead].
//
// Some hosts also read their log or snapshots without their Raft, for example to recover after a
// majority was lost. Such code must pass on the custodians' entries and section too. Otherwise they
// are missing in the snapshot that it writes.
//
// Apply, Snapshot and Restore are for one caller at a time, as Raft calls them.
type Replica struct{ host *hostlog.Replica }

// NewReplica returns a Replica with an empty state, as at the beginning of a log.
func NewReplica() *Replica { return &Replica{hostlog.NewReplica()} }

// Attach sets the log from which the replica gets its entries. It panics if it is called twice.
func (r *Replica) Attach(log HostLog) { r.host.Attach(log) }

// Apply applies a committed entry: the bytes that [HostLog].Append was given, and the entry's
// index in the host's log. The result is only for the answer of that Append. If this build does
// not know what the entry means, or if the index is not above the last one, the node stops and
// says why. The host goes on, and its snapshots keep this entry and all later ones for a build
// that can apply them.
func (r *Replica) Apply(index uint64, entry []byte) any { return r.host.Apply(index, entry) }

// Snapshot returns the current state without delay, as a section of the host's own snapshot. It
// can be written while later entries are applied, as often as needed.
func (r *Replica) Snapshot() io.WriterTo { return r.host.Snapshot() }

// Restore replaces the state by a section that Snapshot wrote on this member or another one. It
// reads no byte after the section. After an error the state is unchanged, and the host must not go
// on from this snapshot. Call it with the section of every snapshot that the host restores.
//
// Snapshots that the host wrote before it had custodians have no section. If such a snapshot ends
// where the section would begin, give Restore what is left, which is nothing: that stands for an
// empty state. If it continues with other data of the host, Restore has read up to 8 bytes of it
// and returns [ErrNoSection]. If the host then knows that the snapshot is that old, it calls
// Restore again with an empty reader, and reads its own data from where they begin.
//
// A section of another cluster stops the open node with a [ForeignLogError], and Restore returns nil.
//
// If the state goes back in time, because the host was restored from a backup, the node notices
// that when the log gives its next barrier: see [HostRestoredError]. So it does if a state is
// replaced by an empty one. If the host seals values with node/envelope, it calls Sealer.Restored
// after this and before it answers writes: otherwise a value sealed in the next second is lost if the
// process ends before its data key is put back, which may never be possible: see package envelope.
func (r *Replica) Restore(from io.Reader) error { return r.host.Restore(from) }
