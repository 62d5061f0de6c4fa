package local

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keycustodian/keycustodian/fsm"
)

// Raising the command version above [fsm.MinLiveVersion] locks out the previous release, which can then read neither
// the log nor new backups. Operators therefore enable those versions themselves, with "nodectl cluster upgrade",
// which this file implements.

// enabledVersionFile is the name of the file that holds the cluster ID and the highest command
// version that this node has seen active, if that is above [fsm.MinLiveVersion].
//
// Restoring an older backup lowers the cluster's command version. But the restore does not roll back
// the data that the nodes have pinned on their own disks, and that data may need the higher version.
// The version in this file therefore counts as enabled, so that the leader raises the command version
// again without an operator.
const enabledVersionFile = "command-version"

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
// has to enable it with [Node.UpgradeCommandVersion]. It returns 0 if that version is already active or
// enabled.
func (n *Node) AvailableUpgrade(view *fsm.View) uint64 {
	if common := view.CommonVersion(); common > max(view.CommandVersion(), n.enabledVersion()) {
		return common
	}
	return 0
}

// enabledVersion returns the highest command version that this node, as the leader, activates
// without an operator's request.
func (n *Node) enabledVersion() uint64 { return max(fsm.MinLiveVersion, n.savedVersion.Load()) }

// loadEnabledVersion reads [enabledVersionFile] into n.savedVersion. A file that is missing,
// unreadable or from another cluster is ignored. At worst, operators then have to repeat an upgrade
// after a restore.
func (n *Node) loadEnabledVersion(m *Membership) {
	version, err := n.readEnabledVersionFile(m)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	if err != nil {
		n.Logger().Warn("cannot read the saved command version; after a restore, repeat nodectl cluster upgrade",
			"file", enabledVersionFile, "reason", err)
		return
	}
	n.savedVersion.Store(version)
}

// readEnabledVersionFile returns the version in [enabledVersionFile].
func (n *Node) readEnabledVersionFile(m *Membership) (version uint64, err error) {
	content, err := n.Files().Read(enabledVersionFile)
	if err != nil {
		return 0, err
	}
	// The cluster ID, m.ID, is part of the format, so scanning fails if the file is from another cluster.
	_, err = fmt.Sscanf(string(content), m.ID.String()+" %d\n", &version)
	return version, err
}

// saveEnabledVersion writes the active command version to [enabledVersionFile], if it is higher
// than the enabled version. The goroutine of [Node.StartVersionRaiser] calls it repeatedly on every
// node, so a failure is only logged, and the next call tries again.
func (n *Node) saveEnabledVersion(m *Membership) {
	version := n.View().CommandVersion()
	if version <= n.enabledVersion() {
		return
	}
	if err := n.Files().Write(enabledVersionFile, fmt.Appendf(nil, "%v %d\n", m.ID, version)); err != nil {
		n.Logger().Warn("cannot save the enabled command version, will retry",
			"file", enabledVersionFile, "reason", err)
		return
	}
	n.savedVersion.Store(version)
}
