package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// View returns this node's current replicated state, read-only. It may be older than the
// state of the cluster.
func (n *Node) View() *fsm.View { return n.local.View() }

// Now returns the time of this node's clock.
func (n *Node) Now() time.Time { return n.local.Now() }

// Leads reports whether this node leads its cluster and has finished taking over.
func (n *Node) Leads() bool { return n.local.IsLeader() }

// ProposeAs commits a command that an operator or client asked of this node. The state
// checks what the operator or client may do. This node vouches that the request really
// came from them. A member that is needed is not removed: see [Node.Leave]. A key is disabled,
// enabled or deleted only if [Node.DisableKey] and its siblings would do it, but ProposeAs asks for no
// approvals.
func (n *Node) ProposeAs(ctx context.Context, who dkek.Fingerprint, body fsm.Body) error {
	if err := n.keys.CheckChange(ctx, body); err != nil {
		return err
	}
	_, err := n.members.Propose(ctx, fsm.Command{Header: fsm.Header{Request: local.NewRequestID(), Actor: fsm.Actor{Who: who, Node: n.local.ID()}}, Body: body})
	return err
}

// Self returns the program that this node runs in, as a caller. It may do what a member may.
func (n *Node) Self() Caller { return publicCaller(n.local.SelfCaller()) }

// CallerOf finds the owner of a fingerprint in the current state. If that has none, it asks a majority
// for the newest state. Without a majority the error is an [ErrNoLeader].
func (n *Node) CallerOf(f dkek.Fingerprint) (Caller, error) {
	var caller local.Caller
	err := n.local.DecideWithRecheck(n.local.Context(), n.local.View(), func(view *fsm.View) (err error) {
		caller, err = local.LookupCaller(view, f)
		return err
	})
	return publicCaller(caller), err
}

// StateAge returns how long ago a quorum last confirmed that this node's state was complete.
func (n *Node) StateAge() time.Duration {
	if n.keys.CheckReady() != nil {
		return 0
	}
	return n.local.ViewAge(n.local.View())
}
