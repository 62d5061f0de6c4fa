package local

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// enabledVersionFile has the cluster's ID and the highest command version that this node has seen in force. After the
// restore of an older backup the leader raises the version to it again: what nodes have pinned since may need it.
const enabledVersionFile = "command-version"

// UpgradeCommandVersion raises the command version to the newest that this node reads, and returns the version in force. Every member
// must read it. A member that does not answer counts with its last report, since its repair may need the new version.
func (n *Node) UpgradeCommandVersion(ctx context.Context, caller Caller) (uint64, error) {
	view, err := n.LatestView(ctx)
	if err != nil {
		return 0, err
	}
	target := n.MaxCommandVersion()
	if view.CommandVersion() >= target {
		return view.CommandVersion(), nil
	}
	n.refreshReportsOlderThan(ctx, view, 0) // a member may just have started with another build
	var older []string
	for m := range view.Members() {
		if now := n.reportedMaxVersion(m); m.ReadsTo < target || now != 0 && now < target {
			older = append(older, m.Name)
		}
	}
	if len(older) > 0 {
		return 0, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"these members have not reported that they read command version %d: %s. Start them with the new build, or remove those that are gone",
			target, strings.Join(older, ", "))}
	}
	for view.CommandVersion() < target {
		next := view.CommandVersion() + 1
		err := n.proposeVersionRaise(ctx, caller, next)
		if errors.Is(err, fsm.WrongState) { // the leader or another operator may have raised it meanwhile
			_, _ = n.LatestView(ctx)
		}
		if view = n.View(); err != nil && view.CommandVersion() < next {
			return 0, err
		}
	}
	return target, nil
}

// AvailableUpgrade returns the command version that all members read and that waits for [Node.UpgradeCommandVersion], or 0.
func (n *Node) AvailableUpgrade(view *fsm.View) uint64 {
	if common := view.CommonVersion(); common > max(view.CommandVersion(), n.enabledVersion()) {
		return common
	}
	return 0
}

// enabledVersion is how far this node, as the leader, raises the command version without an operator.
func (n *Node) enabledVersion() uint64 { return max(fsm.MaxAutoUpgradeVersion, n.savedVersion.Load()) }

// loadEnabledVersion reads enabledVersionFile. Without it, operators repeat the upgrade after a restore.
func (n *Node) loadEnabledVersion(m *Membership) {
	var version uint64
	content, err := n.Files().Read(enabledVersionFile)
	if err == nil {
		_, err = fmt.Sscanf(string(content), m.ID.String()+" %d\n", &version)
	}
	if err == nil {
		n.savedVersion.Store(version)
	} else if !errors.Is(err, fs.ErrNotExist) {
		n.Logger().Warn("the file with the enabled command version is ignored", "file", enabledVersionFile, "reason", err)
	}
}

// saveEnabledVersion writes enabledVersionFile if the version in force is higher than it says.
func (n *Node) saveEnabledVersion(m *Membership) {
	version := n.View().CommandVersion()
	if version <= n.enabledVersion() {
		return
	}
	if err := n.Files().Write(enabledVersionFile, fmt.Appendf(nil, "%v %d\n", m.ID, version)); err != nil {
		n.Logger().Warn("the enabled command version cannot be written", "file", enabledVersionFile, "reason", err)
		return
	}
	n.savedVersion.Store(version)
}
