package local

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// SnapshotProgress returns the progress of the Raft snapshot that the leader is sending to member
// id. Only the sender and the recipient know of a transfer, so it returns false if this node is
// neither, or if no transfer is in progress.
//
// It also returns false if the node uses its host program's Raft log instead of its own,
// because a host program does not report on its snapshots.
func (n *Node) SnapshotProgress(id dkek.NodeID) (replog.SnapshotProgress, bool) {
	if m := n.membership.Load(); m != nil {
		if raftLog, ok := m.Log.(*replog.Raft); ok {
			return raftLog.SnapshotProgress(id.String())
		}
	}
	return replog.SnapshotProgress{}, false
}
