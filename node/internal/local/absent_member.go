package local

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// Absent reports whether a member's server is missing from the host's log. Such a member gets no
// entries and has no vote, even if it answers. It goes on when its server is back.
func (n *Node) Absent(m *fsm.Member) bool {
	log, hosted := n.HostLog()
	return hosted && log.Lacks(m.Name)
}

// Votes reports whether a member counts for the quorum.
func (n *Node) Votes(m *fsm.Member) bool { return m.Voter && !n.Absent(m) }

// Removal says when the leader will remove an absent member.
type Removal struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
	At   int64       `cbor:"2,keyasint"` // Unix milliseconds by the leader's clock
}

// removalsSince is the command version with which Report.Removals came.
const removalsSince = 5

// TellsRemovals reports whether answers to members may have Report.Removals: see TellsMore.
func TellsRemovals(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= removalsSince
}
