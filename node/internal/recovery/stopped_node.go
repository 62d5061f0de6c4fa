// Package recovery changes the log of a node that does not run: after a lost quorum, or to
// begin again from a backup. It also begins a new incarnation on a host's log that was put
// back, and fences the members that a recovery has declared lost: see [Fencer].
package recovery

import (
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/transport"
)

// StoppedNode is a node that does not run: who it is, and its data folder.
type StoppedNode struct {
	Node            *local.Node
	Members         *members.Manager
	PinnedOperators *approval.PinnedOperators

	LogDir        string               // the folder of its log
	MemoryStores  *replog.MemoryStores // instead of LogDir
	Network       transport.Network
	ListenAddress string // where it listens, to ask others
}

// startTransport lets this node call the members of a state under its own key. It listens too, as the
// transport needs that, but answers no calls.
func (s *StoppedNode) startTransport(state *state.State) error {
	n := s.Node
	n.EnterCluster(&local.Membership{ID: state.Cluster, State: state})
	if n.Server() != nil {
		return nil
	}
	return n.Listen(transport.Config{Network: s.Network, Listen: s.ListenAddress, Directory: s.Members.Directory})
}

// Close ends its connections and wipes its seal secret.
func (s *StoppedNode) Close() error {
	defer s.Node.WipeSealSecret()
	return s.Node.Close()
}
