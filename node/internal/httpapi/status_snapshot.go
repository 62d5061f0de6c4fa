package httpapi

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// snapshotProgress describes the transfer of a snapshot to a member. It returns "" unless this node is sending or
// receiving that snapshot.
func (s *Server) snapshotProgress(id dkek.NodeID) string {
	p, ok := s.node.SnapshotProgress(id)
	if !ok {
		return ""
	}
	text := fmt.Sprintf("%s: %.1f of %.1f MiB",
		phrase.ReceivingSnapshotPrefix, float64(p.Transferred)/(1<<20), float64(p.Size)/(1<<20))
	if p.Attempt > 1 {
		return fmt.Sprintf("%s, attempt %d. If this keeps failing, see docs/tasks/members.md#run-members-far-apart",
			text, p.Attempt)
	}
	return text + ". The node will catch up automatically"
}

// snapshotWarnings warns about members that are receiving a snapshot. It handles this node separately, because
// view may be empty until the snapshot arrives. A member that cannot write to its disk is skipped, since it will
// not catch up by itself.
func (s *Server) snapshotWarnings(w *warnings, view *fsm.View) {
	own := s.snapshotProgress(s.node.ID())
	w.addIf(api.TopicSnapshot, own != "" && s.node.DiskErr() == nil, "%s is %s", s.node.Name(), own)
	for _, m := range local.SortedMembers(view) {
		if m.ID == s.node.ID() {
			continue
		}
		// Only the sender and the receiver know the progress. Prefer the receiver's own report.
		report := s.node.MemberStatus(m.ID)
		text := s.snapshotProgress(m.ID)
		if s.node.IsReachable(m.ID) && problemCause(report) == local.ProblemSnapshot {
			text = report.Problem
		}
		w.addIf(api.TopicSnapshot, text != "" && !report.LogUnwritable, "%s is %.300s", m.Name, text)
	}
}
