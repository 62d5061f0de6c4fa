package node

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
)

// Reconnect contacts the member at addr and returns its ID. Use it when the members' addresses have changed and
// they cannot find each other. One address is enough to connect two members, which then pass it on to every
// member that they can reach. Reconnect needs no quorum and is idempotent. [Config.Peers] does the same at
// start-up.
func (n *Node) Reconnect(ctx context.Context, addr string) (dkek.NodeID, error) {
	return n.members.Reconnect(ctx, addr)
}

// RotateNodeKey replaces the key pair that identifies this node, and returns the new fingerprint. Each other
// member accepts only the new key as soon as it has applied the change. For the sake of members that are
// offline, this node retains the previous key until every member has stored the new one. The call is refused
// while a ceremony involves this node, or while some member has not learnt of the previous rotation.
//
// After a crash, or an error that wraps [ErrOutcomeUnknown], the node finishes the rotation by itself. It may
// also do so if ctx is done or an earlier rotation was unfinished. After any other error, nothing has changed.
func (n *Node) RotateNodeKey(ctx context.Context) (dkek.Fingerprint, error) {
	return n.members.RotateNodeKey(ctx)
}

// Upgrade enables the features of this build in a cluster that an older build created. It returns the resulting
// command version, which determines the formats that the cluster may write. The call is idempotent, and is
// refused until every member runs a build with these features. An upgrade cannot be undone: older builds can
// then neither be members nor read new backups.
func (n *Node) Upgrade(ctx context.Context) (uint64, error) {
	if _, err := n.local.Membership(); err != nil {
		return 0, err
	}
	return n.local.UpgradeCommandVersion(ctx, n.local.SelfCaller())
}

// Leave removes this node permanently from its cluster. The node stops soon after: see
// [Node.Done]. The call is refused if too few reachable members would remain.
func (n *Node) Leave(ctx context.Context, reason string) error { return n.members.Leave(ctx, reason) }
