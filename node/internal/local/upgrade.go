package local

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// The cluster's command version determines which formats may be written to the log. Raising it
// locks out older releases, which can then read neither the log nor new backups. The leader
// therefore raises it automatically only as far as the enabled version, which is initially
// [fsm.MinLiveVersion]. Operators enable later versions with "nodectl cluster upgrade",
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
// It fails with [fsm.WrongState] unless every member supports that version. A member that is down does
// not in itself block the upgrade, because repairing that member may require the new version. Such a
// member is judged only by the version last recorded for it in the replicated state.
func (n *Node) UpgradeCommandVersion(ctx context.Context, caller Caller) (uint64, error) {
	view, err := n.LatestView(ctx)
	if err != nil {
		return 0, err
	}
	target := n.MaxCommandVersion()
	if view.CommandVersion() >= target {
		return view.CommandVersion(), nil
	}

	// Poll the members for their status reports. A maximum age of 0 bypasses the cache, since a member
	// may just have restarted with another build.
	n.refreshReportsOlderThan(ctx, view, 0)
	var outdated []string
	for m := range view.Members() {
		// Each member's highest supported version is known from two sources.
		recorded := m.ReadsTo               // from the replicated state
		reported := n.reportedMaxVersion(m) // from the poll; 0 if the member sent no report
		if recorded < target || (reported != 0 && reported < target) {
			outdated = append(outdated, m.Name)
		}
	}
	if len(outdated) > 0 {
		return 0, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"these members have not reported that they support command version %d: %s. "+
				"Start them with the new build, or remove those that are gone",
			target, strings.Join(outdated, ", "))}
	}

	// Each command raises the version by one.
	for view.CommandVersion() < target {
		next := view.CommandVersion() + 1
		proposeErr := n.proposeVersionRaise(ctx, caller, next)
		if errors.Is(proposeErr, fsm.WrongState) {
			// The leader or another operator may have raised the version first, which counts as success.
			// LatestView brings n.View up to date. If it fails, the check below uses the stale view.
			_, _ = n.LatestView(ctx)
		}
		view = n.View()
		if proposeErr != nil && view.CommandVersion() < next {
			return 0, proposeErr
		}
	}
	return target, nil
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
