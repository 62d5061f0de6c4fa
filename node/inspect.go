package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// View returns a read-only view of this node's copy of the replicated state, which may lag behind the cluster.
//
// View is unstable: any release may change the methods of [fsm.View]. Prefer [Node.Client].
func (n *Node) View() *fsm.View { return n.local.View() }

// Now returns the time of this node's clock.
func (n *Node) Now() time.Time { return n.local.Now() }

// Leads reports whether this node is the leader of its cluster and has finished taking over.
func (n *Node) Leads() bool { return n.local.IsLeader() }

// ProposeAs commits a command on behalf of the operator or client with the fingerprint who. The state machine checks
// their permissions, but trusts this node to have authenticated them.
//
// Like [Node.Leave], ProposeAs refuses to remove a member that the cluster needs. It disables, enables or deletes a
// key only if [Node.Client] would, but it does not request approvals.
//
// ProposeAs is unstable: any release may change the commands of package fsm.
func (n *Node) ProposeAs(ctx context.Context, who dkek.Fingerprint, body fsm.Body) error {
	if err := n.keys.Load().CheckChange(ctx, body); err != nil {
		return err
	}
	_, err := n.members.Propose(ctx, fsm.Command{
		Header: fsm.Header{Request: local.NewRequestID(), Actor: fsm.Actor{Who: who, Node: n.local.ID()}}, Body: body,
	})
	return err
}

// StateAge returns the time since a quorum last confirmed that this node's state was up to date. It returns zero if
// the node is sealed, closed or not in a cluster.
func (n *Node) StateAge() time.Duration {
	if n.keys.Load().CheckReady() != nil {
		return 0
	}
	return n.local.ViewAge(n.local.View())
}
