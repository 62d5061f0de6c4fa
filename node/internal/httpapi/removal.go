package httpapi

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// An embedded node (a custodian) can share the Raft log of its host program. Each member then runs inside one of
// that program's Raft servers. A member is absent if its server has left the Raft group.

// removalStatus reports when an absent member will be removed automatically, or what prevents that. The result is
// nil for other members.
func (s *Server) removalStatus(view *fsm.View, m *fsm.Member) *api.Removal {
	if !s.node.IsAbsentFromHostLog(m) {
		return nil
	}
	r := &api.Removal{Prevented: s.parts.Members.RemovalBlocker(view, s.parts.Survey.Facts(view), m)}
	if at := s.parts.Members.ScheduledRemovalTime(view, m.ID); !at.IsZero() {
		r.At = &at
	}
	return r
}

// removalWarning returns the warning about an absent member. m.Removal must not be nil.
func removalWarning(m api.Member) string {
	r, when := m.Removal, ""
	if r.Prevented != "" {
		return fmt.Sprintf("%s: its server has left the host program's Raft cluster, "+
			"but the node cannot be removed and remains a member: %s", m.Name, r.Prevented)
	}
	if r.At != nil {
		when = " at " + r.At.Format(time.RFC3339)
	}
	return fmt.Sprintf("%s: its server has left the host program's Raft cluster. The node will be removed%s, "+
		"unless the server rejoins. %s", m.Name, when, hints.For(cause.ServerLeftHost, m.Name))
}
