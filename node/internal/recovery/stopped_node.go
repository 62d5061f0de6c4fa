// Package recovery brings a cluster back into service when Raft cannot do so by itself. It handles
// three situations:
//
//   - A majority of the voters is permanently lost. A recovery continues from a survivor's log without
//     them. See [StoppedNode.PlanRecovery].
//   - The members' logs are lost or unusable. A restore starts again from a backup. See
//     [StoppedNode.PlanRestore].
//   - The nodes use the log of a host program, which was restored from a backup of its own. A resume
//     accepts the older state. See [PlanNewIncarnation].
//
// Each of these begins a new incarnation of the cluster, in three steps: a node makes a [Plan], the
// operators sign it offline, and the plan is carried out.
//
// Two parts of the package work in the background of a running node. The [ChangeRecorder] records
// changes that a future restore must not undo, and the [Fencer] stops members that were declared lost
// but are still running. [PlanLogKeyUse] reuses the plan format for a host program that is locked out
// of its own log.
//
// The package maintains these invariants:
//
//   - A plan is carried out only if it is signed by enough of the node's pinned operators, or of
//     operators whose appointment the node can verify from those.
//   - A recovery or restore completes its checks before it modifies the log, and preserves the old log
//     next to the new one.
//   - The new log begins at a higher index and term than the old log of every member that takes part.
//   - A restore does not reinstate operators, a policy or a node key that the restoring node knows to
//     have been replaced.
//
// DESIGN.md explains the checks and their limits, and specifies the file formats.
package recovery

import (
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/transport"
)

// A StoppedNode gives access to the identity, the data directory and the Raft log of a node that is
// not running, in order to recover or restore its cluster. The caller must hold the lock on the data
// directory, and must have loaded the node's seal secret, node key and member list.
//
// To continue without lost members, use [StoppedNode.PlanRecovery] and [StoppedNode.Recover]. To
// start again from a backup, use [StoppedNode.PlanRestore] and [StoppedNode.Restore].
type StoppedNode struct {
	Node            *local.Node               // the node's identity, files and connections
	Members         *members.Manager          // what the node has stored about the other members
	PinnedOperators *approval.PinnedOperators // the operators whose signatures the node trusts

	LogDir       string               // directory of the Raft stores; empty if they are in memory
	MemoryStores *replog.MemoryStores // the Raft stores, if LogDir is empty

	// Network and ListenAddress configure the transport over which the other members are queried.
	Network       transport.Network
	ListenAddress string
}

// startTransport enables calls to other members, authenticated with this node's key. It makes st the
// node's state, so that the members in st can be called in addition to those in the stored member
// list. It may be called more than once.
//
// The transport cannot be started without a listener, but no handlers are registered on it.
func (s *StoppedNode) startTransport(st *state.State) error {
	n := s.Node
	n.EnterCluster(&local.Membership{ID: st.Cluster, State: st})
	if n.Server() != nil {
		return nil // an earlier call has started the transport
	}
	return n.Listen(transport.Config{Network: s.Network, Listen: s.ListenAddress, Directory: s.Members.Directory})
}

// Close closes the node's connections and wipes its seal secret from memory.
func (s *StoppedNode) Close() error {
	defer s.Node.WipeSealSecret()
	return s.Node.Close()
}
