package local

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// IsAbsentFromHostLog reports whether a member's server is missing from the host's log. Such a member gets no
// entries and has no vote, even if it answers. It goes on when its server is back.
func (n *Node) IsAbsentFromHostLog(m *fsm.Member) bool {
	log, hosted := n.HostLog()
	return hosted && log.Lacks(m.Name)
}

// CountsForQuorum reports whether a member counts for the quorum.
func (n *Node) CountsForQuorum(m *fsm.Member) bool { return m.Voter && !n.IsAbsentFromHostLog(m) }

// ScheduledRemoval says when the leader will remove an absent member.
type ScheduledRemoval struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
	At   int64       `cbor:"2,keyasint"` // Unix milliseconds by the leader's clock
}

// reportRemovalsSince is the command version with which Report.ScheduledRemovals came.
const reportRemovalsSince = 5

// CanReportRemovals reports whether answers to members may have Report.ScheduledRemovals: see CanSendV4Fields.
func CanReportRemovals(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= reportRemovalsSince
}
