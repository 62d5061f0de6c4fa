package local

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// Embedded nodes can replicate their state through the log of their host program, the host log. That
// log has its own list of servers, one for each instance of the host program, which the host program
// manages. A member is called absent if its server is missing from that list. If a member stays absent,
// the leader removes it from the cluster, provided that this is safe; see package members.

// IsAbsentFromHostLog reports whether the host log has no server for m. An absent member receives no
// log entries and has no vote, even if it responds to RPCs. It resumes when its server is added again.
//
// The result is false if this node runs its own Raft group, or if it does not know the names of all
// servers of the host log.
func (n *Node) IsAbsentFromHostLog(m *fsm.Member) bool {
	log, hosted := n.HostLog()
	return hosted && log.IsServerMissing(m.Name)
}

// CountsForQuorum reports whether m is a voter and is not absent from the host log.
func (n *Node) CountsForQuorum(m *fsm.Member) bool { return m.Voter && !n.IsAbsentFromHostLog(m) }

// A ScheduledRemoval announces when the leader will remove an absent member from the cluster.
type ScheduledRemoval struct {
	Node dkek.NodeID `cbor:"1,keyasint"` // the absent member
	At   int64       `cbor:"2,keyasint"` // Unix milliseconds, by the leader's clock
}
