package node

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
)

// Reconnect gives this node an address at which another member can be reached, and
// returns which member answers there. It is for a cluster whose members have moved and do
// not find each other. One address is enough to connect two members, which then tell it
// to all members that they reach. It needs no quorum, and can be repeated. Config.Peers
// does the same at a start.
func (n *Node) Reconnect(ctx context.Context, addr string) (dkek.NodeID, error) {
	return n.members.Reconnect(ctx, addr)
}

// RotateNodeKey gives this node a new key pair, and returns its fingerprint. After it
// returned nil, each other member accepts only the new key as soon as it has applied the
// change. This node keeps the former key until every member has stored the new one, for
// members that were away. It is refused while a ceremony involves this node, and while
// some member does not know the previous rotation. After an error that wraps
// [ErrOutcomeUnknown], and after a crash, the node finishes the rotation by itself. After
// any other error, nothing has changed, unless ctx is done or an earlier rotation was
// unfinished. In those two cases the node may also finish the rotation by itself.
func (n *Node) RotateNodeKey(ctx context.Context) (dkek.Fingerprint, error) {
	return n.members.RotateNodeKey(ctx)
}

// Upgrade enables the features of this build in a cluster that an older build made, and returns the command version
// in force. It is refused until every member runs such a build, and can be repeated. It cannot be undone: older
// builds can then neither be members nor read new backups.
func (n *Node) Upgrade(ctx context.Context) (uint64, error) {
	if _, err := n.local.Membership(); err != nil {
		return 0, err
	}
	return n.local.UpgradeCommandVersion(ctx, n.local.SelfCaller())
}

// Leave removes this node permanently from its cluster. The node stops soon after: see
// [Node.Done]. It is refused if too few of the members that answer would remain.
func (n *Node) Leave(ctx context.Context, reason string) error { return n.members.Leave(ctx, reason) }
