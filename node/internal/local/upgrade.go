package local

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
)

// Raising the command version above [fsm.MinLiveVersion] locks out the previous release, which can then read neither
// the log nor new backups. Operators therefore enable those versions themselves, with "nodectl cluster upgrade",
// which this file implements.

// UpgradeCommandVersion raises the cluster's command version to the highest one that this node
// supports, on behalf of caller, and returns the version that is then active.
//
// It fails with [fsm.WrongState] unless every member supports that version; see [Node.awaitMemberSupport].
func (n *Node) UpgradeCommandVersion(ctx context.Context, caller Caller) (uint64, error) {
	if err := n.raiseCommandVersion(ctx, caller, n.MaxCommandVersion()); err != nil {
		return 0, err
	}
	return n.View().CommandVersion(), nil
}

// UpgradeNewCluster raises a cluster that this node has just created to the highest command version
// that the node supports, unless the cluster turns out to have a DKEK already.
func (n *Node) UpgradeNewCluster(ctx context.Context) error {
	view, err := n.LatestView(ctx)
	if err != nil {
		return err
	}
	// An existing cluster can reach this point too. A host program may request the creation of the cluster at
	// every start. Until the node has applied its log, that looks like the retry of an interrupted creation.
	// A DKEK shows that the cluster is not new after all, so only operators may upgrade it.
	if _, hasDKEK := view.ProvenSharing(); hasDKEK {
		return nil
	}
	return n.raiseCommandVersion(ctx, n.SelfCaller(), n.MaxCommandVersion())
}

// AvailableUpgrade returns the highest command version that all members support, if an operator still
// has to enable it with [Node.UpgradeCommandVersion]. It returns 0 if that version is already active, or
// if the leader activates it by itself.
func (n *Node) AvailableUpgrade(view *fsm.View) uint64 {
	if common := view.CommonVersion(); common > max(view.CommandVersion(), fsm.MinLiveVersion) {
		return common
	}
	return 0
}
