package local

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// SnapshotProgress returns the progress of the snapshot that a member is getting, if this node is that member or
// sends the snapshot. A host's log does not tell of its snapshots.
func (n *Node) SnapshotProgress(id dkek.NodeID) (replog.SnapshotProgress, bool) {
	if m := n.membership.Load(); m != nil {
		if own, ok := m.Log.(*replog.Raft); ok {
			return own.SnapshotProgress(id.String())
		}
	}
	return replog.SnapshotProgress{}, false
}
