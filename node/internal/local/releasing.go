package local

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Releasing returns the holders with a healthy share that answer, are not sealed and can record
// a release.
func (n *Node) Releasing(view *fsm.View, proven *fsm.SharingRow) []*fsm.Member {
	var able []*fsm.Member
	for _, m := range healthyHolders(view, proven) {
		sealed := n.LastReport(m.ID).Report.State == api.StateSealed
		if m.ID == n.ID() {
			sealed = n.Sealed() != nil
		}
		if n.TakesPart(m.ID) && !sealed {
			able = append(able, m)
		}
	}
	return able
}

// NotReleasing names the holders that [Node.Releasing] leaves out, and says why each does not count.
func (n *Node) NotReleasing(view *fsm.View, proven *fsm.SharingRow) []string {
	var missing []string
	for _, h := range proven.Plan.Holders {
		name, why := MemberName(view, h.Node), n.whyNot(view, proven, h.Node)
		if why != "" {
			missing = append(missing, name+" ("+why+")")
		}
	}
	slices.Sort(missing)
	return missing
}

func (n *Node) whyNot(view *fsm.View, proven *fsm.SharingRow, id dkek.NodeID) string {
	m, ok := view.Member(id)
	switch {
	case !ok:
		return "no member"
	case n.Absent(m):
		return "its server is not in the host's log"
	case !n.Reachable(id):
		return "does not answer"
	case !n.TakesPart(id):
		return "cannot write on its disk"
	case m.Share == nil || !OfSharing(m.Share, proven):
		return "has not reported its share"
	case !m.Share.OK:
		return m.Share.Text
	case n.LastReport(id).Report.State == api.StateSealed:
		return "sealed"
	}
	return ""
}

// healthyHolders returns the holders whose last report about their share was good.
func healthyHolders(view *fsm.View, proven *fsm.SharingRow) []*fsm.Member {
	var healthy []*fsm.Member
	for _, h := range proven.Plan.Holders {
		m, ok := view.Member(h.Node)
		if ok && m.Share != nil && OfSharing(m.Share, proven) && m.Share.OK {
			healthy = append(healthy, m)
		}
	}
	return healthy
}

// OfSharing reports whether a reported share belongs to this sharing.
func OfSharing(share *fsm.ShareHealth, s *fsm.SharingRow) bool {
	return share.Epoch == s.Plan.Epoch && share.Attempt == s.Plan.Attempt
}
