package members

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An embedded node can replicate its state through the log of its host program. That log has its own
// list of servers, and a member is called absent while its server is missing from the list.
//
// Many host programs drop a server that is down, and add it again when it returns. The removal of a
// member is permanent, however. The leader therefore removes an absent member only after a grace
// period, and only if the cluster can do without it; see [Manager.dueMemberChanges].

// DefaultRemoveAfter is the default grace period for an absent member (node.Config.RemoveAfter). It
// matches the time after which other cluster software gives up on a failed server.
const DefaultRemoveAfter = 72 * time.Hour

// An absenceTracker records since when this node, as the leader, has seen each member absent. The
// times are kept only in memory. A new leader starts from zero, which can only delay a removal.
//
// The zero value is ready to use, and is safe for concurrent use.
type absenceTracker struct {
	mu       sync.Mutex
	byMember map[dkek.NodeID]absence
}

// An absence is the record of one absent member.
type absence struct {
	firstSeen time.Time // start of the grace period, from time.Now; decides when the period is over
	removeAt  time.Time // end of the grace period, from the clock in the node's configuration; only for display
}

// update replaces the set of absent members. It returns the members that entered the set and those
// that left it. A member that enters the set starts its grace period now, and removeAt is recorded as
// the end of that period. A member that was absent already keeps its times.
func (t *absenceTracker) update(absent []dkek.NodeID, removeAt time.Time) (newlyAbsent, noLongerAbsent []dkek.NodeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id := range t.byMember {
		if !slices.Contains(absent, id) {
			noLongerAbsent = append(noLongerAbsent, id)
			delete(t.byMember, id)
		}
	}
	for _, id := range absent {
		if _, tracked := t.byMember[id]; !tracked {
			newlyAbsent = append(newlyAbsent, id)
			if t.byMember == nil {
				t.byMember = map[dkek.NodeID]absence{}
			}
			t.byMember[id] = absence{firstSeen: time.Now(), removeAt: removeAt}
		}
	}
	return newlyAbsent, noLongerAbsent
}

// isAbsentFor reports whether a member has been absent for at least d.
func (t *absenceTracker) isAbsentFor(id dkek.NodeID, d time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	record, tracked := t.byMember[id]
	return tracked && time.Since(record.firstSeen) >= d
}

// reset discards all records. It is called when this node is not the leader.
func (t *absenceTracker) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.byMember = nil
}

// ScheduledRemovals returns the absent members that this node tracks as the leader, each with the end
// of its grace period. The result is sorted by node ID. A removal may take place later than
// scheduled, or never; see [Manager.RemovalBlocker].
func (m *Manager) ScheduledRemovals() []local.ScheduledRemoval {
	m.absences.mu.Lock()
	defer m.absences.mu.Unlock()
	var removals []local.ScheduledRemoval
	for id, record := range m.absences.byMember {
		removals = append(removals, local.ScheduledRemoval{Node: id, At: record.removeAt.UnixMilli()})
	}
	slices.SortFunc(removals, func(a, b local.ScheduledRemoval) int {
		return cmp.Compare(a.Node.String(), b.Node.String())
	})
	return removals
}

// ScheduledRemovalTime returns the time for which the leader has scheduled the removal of an absent
// member. A follower takes it from its cached copy of the leader's status report. The result is
// zero if no leader is known, or if the leader has not reported such a removal.
func (m *Manager) ScheduledRemovalTime(view *fsm.View, id dkek.NodeID) time.Time {
	leader, ok := m.node.Leader()
	if !ok {
		return time.Time{}
	}
	removals := m.ScheduledRemovals()
	if leader.ID != m.node.ID().String() {
		// Another node is the leader, so use its status report instead of this node's own records.
		removals = nil
		for member := range view.Members() {
			if member.ID.String() == leader.ID {
				removals = m.node.CachedReport(member.ID).Report.ScheduledRemovals
			}
		}
	}
	for _, removal := range removals {
		if removal.Node == id {
			return time.UnixMilli(removal.At).UTC()
		}
	}
	return time.Time{}
}

// RemovalBlocker returns the reason why the leader will not remove an absent member even after its
// grace period, or "" if there is none. facts describes the members' shares and devices.
//
// A removal is blocked if the state machine would reject it, if the cluster may need the member's
// share or device, or if the member may have the last copy of a quarantined key. A removal cannot be
// undone, so only an operator may accept such a loss.
func (m *Manager) RemovalBlocker(view *fsm.View, facts safety.Facts, member *fsm.Member) string {
	// Find out whether the state machine would accept a removal that this node proposes itself. The
	// command is only validated, never proposed, so it needs no request ID.
	command := m.node.NewCommand(m.node.SelfCaller(), fsm.RequestID{}, &fsm.MemberRemove{Node: member.ID})
	command.Time = max(view.Time(), 1) // Validate requires a non-zero time
	if err := fsm.Validate(view, command); err != nil {
		return api.Plain(hints.Explain(err)) // the message on one line, without package prefixes
	}
	if loss := facts.RemovalLoss(member.ID); loss != nil {
		return "the member may still be needed: without it, " + loss.Description
	}
	if keys := facts.DescribeLostKeys(member.ID); keys != "" {
		return "the member may still be needed: without it, no working device can use " + keys
	}
	if copies := facts.DescribeLastCopies(member.ID); copies != "" {
		return "the member may have " + copies
	}
	return ""
}
