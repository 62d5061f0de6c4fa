package httpapi

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// receivingSnapshot begins Missing in the report of a member that is getting a snapshot. Nodes of
// older versions would refuse a report with a field for it.
const receivingSnapshot = "receiving a snapshot from the leader"

// snapshotProgress describes the snapshot that a member is getting; empty if this node takes no part in one.
func (s *Server) snapshotProgress(id dkek.NodeID) string {
	p, ok := s.node.SnapshotProgress(id)
	if !ok {
		return ""
	}
	text := fmt.Sprintf("%s: %.1f of %.1f MiB", receivingSnapshot, float64(p.Transferred)/(1<<20), float64(p.Size)/(1<<20))
	if p.Attempt > 1 {
		return fmt.Sprintf("%s, attempt %d. If the attempts go on, see docs/tasks/members.md#run-members-far-apart", text, p.Attempt)
	}
	return text + ". It catches up by itself"
}

// snapshotWarnings names the members that are getting a snapshot. This node may be one, and have no state yet.
func (s *Server) snapshotWarnings(w *warnings, view *fsm.View) {
	own := s.snapshotProgress(s.node.ID())
	w.add(api.TopicSnapshot, own != "" && s.node.DiskErr() == nil, "%s is %s", s.node.Name(), own)
	for _, m := range local.SortedMembers(view) {
		if m.ID == s.node.ID() {
			continue
		}
		report, text := s.node.MemberStatus(m.ID), s.snapshotProgress(m.ID)
		if s.node.IsReachable(m.ID) && causes.IsReceivingSnapshot(report.Problem) {
			text = report.Problem
		}
		w.add(api.TopicSnapshot, text != "" && !report.LogUnwritable, "%s is %.300s", m.Name, text)
	}
}
