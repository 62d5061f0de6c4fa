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
	BackupDir    string               // directory of the node's own backups; empty if it writes none

	// Network and ListenAddress configure the transport over which the other members are queried.
	Network       transport.Network
	ListenAddress string
}

// startTransport enables calls to other members, authenticated with this node's key. It may be called more
// than once.
//
// The transport has to know who the members are. It finds them in the stored member list and in the node's
// state. A stopped node has not loaded a state, so startTransport installs st as that state.
//
// The transport cannot be started without a listener, but no handlers are registered on it.
func (s *StoppedNode) startTransport(st *state.State) error {
	n := s.Node
	n.EnterCluster(&local.Membership{ID: st.Cluster, State: st}) // only sets a field in memory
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
