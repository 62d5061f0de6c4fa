// Package raftfsm embeds a keycustodian node in a program that runs hashicorp/raft, and encrypts the program's values
// under a key of the cluster. It is for authors of replicated databases who want encryption at rest without a second
// Raft group. Its API is stable.
//
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// The program is called the host. Wrap its state machine with [New], pass the result to [node.NewRaft], and call
// [FSM.Start]. To write a value, encrypt it with [FSM.Seal] and commit it with [FSM.Propose]. To read it, call
// [FSM.Open] on any server. Values are encrypted under data keys, which the cluster's key wraps and the FSM replicates.
//
// The package maintains these invariants:
//
//   - The host's state machine receives only its own entries and its own part of a snapshot.
//   - Applying the log and restoring a snapshot need neither a key nor a device.
//   - An entry from Propose is applied only if the state has the data keys of its values, even if a backup is
//     restored concurrently.
//   - Propose reports no success for a value whose data key is wrapped under a destroyed key version.
//   - The leader destroys no key version that wraps a data key. After a rotation, it rewraps the data keys under
//     the newest version: see [FSM.Rewrap].
//   - A backup is verified before Raft receives it.
//
// A host that calls raft.NewRaft itself must take the precautions that [node.NewRaft] lists. Every host must restore
// backups with [FSM.RestoreBackup] rather than raft.Raft.Restore. Hosts that need more control use [node.Replica] and
// package envelope directly.
//
// # Adding nodes to an existing database
//
// Rehearse on a copy of the data. The nodes' entries remain in the Raft log and may stop an old build of the host, and
// nodectl cannot check which builds the servers run.
//
//  1. If the server IDs are not valid node names, set [Config].Name to derive names that never change.
//  2. Wrap the state machine, also in code that reads the log or snapshots without Raft, such as raft.RecoverCluster.
//     Existing entries and snapshots remain readable, unless they begin with "\x00KCFSM" or "\x00KCSNAP".
//  3. Upgrade the servers one at a time, and continue to use raft.Raft.Apply until all are upgraded.
//  4. Set up the cluster.
//  5. Seal new writes, and then rewrite each old value. Plaintext remains in backups, in the log until a snapshot
//     replaces it, and possibly on the disk.
//
// To move from node.Replica, set [Config].SplitEntry and SplitSnapshot. Stop all servers before you start the new
// build, because the old one cannot read the new entries and snapshots.
package raftfsm

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Config configures an [FSM]. It must be the same on all servers.
type Config struct {
	// Key is the name of the cluster's AES or RSA key that wraps the data keys. It must exist before the first Seal.
	Key string
	// Name returns the name of the node on a server, as in [node.RaftOptions]. If Name is nil, that is the server's ID.
	Name func(raft.ServerID) string

	// SplitEntry and SplitSnapshot are needed only by a host that has stored data with [node.Replica] before. They
	// decode the entries and snapshots that are not in this package's format, and must be deterministic.
	// SplitSnapshot must return an error for a snapshot that the host could not restore.
	SplitEntry    func(entry []byte) Parts
	SplitSnapshot func(snapshot io.Reader) (Parts, error)
}

// Parts is the content of an entry or snapshot, divided by owner. For an entry, only one field may be set.
type Parts struct {
	Host     []byte              // the input for the host's Apply or Restore
	Replica  []byte              // the input for node.Replica's Apply or Restore
	DataKeys map[[16]byte][]byte // wrapped data keys by ID, as in envelope.Store
}

// FSM is a raft.FSM that adds the state of the embedded nodes and the wrapped data keys to a host's state machine.
//
// Only Raft calls Apply, ApplyBatch, Snapshot and Restore. The other methods may be called concurrently once
// [FSM.Start] has returned, but not from the host's state machine.
type FSM struct {
	host    raft.FSM
	config  Config
	replica *node.Replica // the state of the embedded nodes
	keys    keyTable      // the wrapped data keys

	// needsSnapshotHeader selects the snapshot format. While it is false, a snapshot is the host's own, unchanged.
	// It is set once there may be state besides the host's: snapshots then start with this package's header, and
	// include that state. Only Raft's calls access the field.
	needsSnapshotHeader bool

	// Start sets these fields. If it fails, node and sealer remain nil.
	raft      *raft.Raft
	log       node.HostLog // appends entries unchanged
	nodeState *state.State // the content of replica
	logger    *slog.Logger
	node      *node.Node
	sealer    *envelope.Sealer

	stopRewrapping context.CancelFunc // set together with node
	rewrapping     sync.WaitGroup     // tracks rewrapAfterRotations

	// keysLock is held while this server stores a data key, restores or loads a backup, or proposes to destroy a
	// version of the cluster's key. Each of these relies on a check that the others could invalidate.
	keysLock wait.Lock
}

var errNoNode = errors.New("raftfsm: the embedded node has not started; FSM.Start must succeed first")

// New wraps the host's state machine, which may already have a log and snapshots. If host implements raft.BatchingFSM
// or raft.ConfigurationStore, the FSM calls those methods as Raft would.
func New(host raft.FSM, config Config) *FSM {
	return &FSM{
		host: host, config: config, replica: node.NewReplica(), keysLock: wait.NewLock(),
		keys: keyTable{rows: wrappedKeys{}, counts: map[uint64]int{}},
		// SplitSnapshot would mistake a snapshot without a header for one in the host's previous format.
		needsSnapshotHeader: config.SplitSnapshot != nil,
	}
}

// Start opens the embedded node on r, which must have been created with f. Until the node closes,
// [node.Node.HandOnLead] transfers leadership away from this server whenever the node is not ready.
// The FSM logs its own warnings to config.Logger.
// Start sets config.Replica, and does not wait for a cluster to be set up. Call it only once.
//
// If Start fails, f still applies the log, so the host can serve requests that need no key.
func (f *FSM) Start(ctx context.Context, r *raft.Raft, config node.Config) (*node.Node, error) {
	f.raft = r
	f.log = node.OnRaft(r, node.RaftOptions{})
	// The node appends to the same log, but with a prefix by which Apply routes its entries to the replica.
	options := node.RaftOptions{Tag: encodeReplicaEntry, Name: f.config.Name}
	f.replica.Attach(hostlog.OnRaftWithDataKeys(r, options, keyStore{f}))
	f.logger = config.Logger
	if f.logger == nil {
		f.logger = slog.New(slog.DiscardHandler)
	}
	config.Replica = f.replica
	n, err := node.Open(ctx, config)
	if err != nil {
		return nil, err
	}
	f.sealer, err = envelope.New(envelope.Config{Custodian: n, Key: f.config.Key, Store: keyStore{f}})
	if err != nil {
		closeErr := n.Close(ctx)
		return nil, errors.Join(err, closeErr)
	}
	f.node = n
	ctx = context.WithoutCancel(ctx)
	go n.HandOnLead(ctx)
	rewrapCtx, stop := context.WithCancel(ctx)
	f.stopRewrapping = stop
	f.rewrapping.Go(func() { f.rewrapAfterRotations(rewrapCtx) })
	return n, nil
}

// Close wipes the unwrapped data keys and closes the node. Call it before shutting down Raft.
func (f *FSM) Close(ctx context.Context) error {
	if f.node == nil {
		return nil
	}
	f.stopRewrapping()
	f.rewrapping.Wait()
	f.sealer.Close()
	return f.node.Close(ctx)
}
