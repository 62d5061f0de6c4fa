package members

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// DefaultRemoveAfter is the default of Config.RemoveAfter. Other programs wait as long before they
// give up a failed server.
const DefaultRemoveAfter = 72 * time.Hour

// absenceTracker are the members whose servers are missing from the host's log, and when this leader
// first saw that. A new leader starts to count again, which only delays a removal.
type absenceTracker struct {
	mu       sync.Mutex
	byMember map[dkek.NodeID]absence
}

type absence struct {
	firstSeen time.Time
	removeAt  time.Time // by the node's clock, to be shown
}

// update replaces the list of absent members. It returns those that were not absent before, and
// those that are back.
func (a *absenceTracker) update(absent []dkek.NodeID, ends time.Time) (gone, back []dkek.NodeID) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for id := range a.byMember {
		if !slices.Contains(absent, id) {
			back = append(back, id)
			delete(a.byMember, id)
		}
	}
	for _, id := range absent {
		if _, known := a.byMember[id]; !known {
			gone = append(gone, id)
			if a.byMember == nil {
				a.byMember = map[dkek.NodeID]absence{}
			}
			a.byMember[id] = absence{time.Now(), ends}
		}
	}
	return gone, back
}

// isAbsentFor reports whether a member has been absent for this time.
func (a *absenceTracker) isAbsentFor(id dkek.NodeID, than time.Duration) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	first, known := a.byMember[id]
	return known && time.Since(first.firstSeen) >= than
}

// reset ends the count: another member leads.
func (a *absenceTracker) reset() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.byMember = nil
}

// ScheduledRemovals returns the removals that this node will make as leader.
func (ms *Manager) ScheduledRemovals() []local.ScheduledRemoval {
	ms.absences.mu.Lock()
	defer ms.absences.mu.Unlock()
	var removals []local.ScheduledRemoval
	for id, absence := range ms.absences.byMember {
		removals = append(removals, local.ScheduledRemoval{Node: id, At: absence.removeAt.UnixMilli()})
	}
	slices.SortFunc(removals, func(x, y local.ScheduledRemoval) int { return cmp.Compare(x.Node.String(), y.Node.String()) })
	return removals
}

// ScheduledRemovalTime returns when the leader will remove an absent member, as the leader said last. It is
// zero if the leader has not said so.
func (ms *Manager) ScheduledRemovalTime(view *fsm.View, id dkek.NodeID) time.Time {
	leader, ok := ms.node.Leader()
	if !ok {
		return time.Time{}
	}
	removals := ms.ScheduledRemovals()
	if leader.ID != ms.node.ID().String() {
		removals = nil
		for m := range view.Members() {
			if m.ID.String() == leader.ID {
				removals = ms.node.CachedReport(m.ID).Report.ScheduledRemovals
			}
		}
	}
	for _, r := range removals {
		if r.Node == id {
			return time.UnixMilli(r.At).UTC()
		}
	}
	return time.Time{}
}

// RemovalBlocker returns why an absent member is not removed, however long it is absent; empty: it can be.
// Its share may be needed, which a removal would end for ever. An operator may still decide that
// it is not.
func (ms *Manager) RemovalBlocker(view *fsm.View, facts safety.Facts, m *fsm.Member) string {
	command := ms.node.NewCommand(ms.node.SelfCaller(), fsm.RequestID{}, &fsm.MemberRemove{Node: m.ID})
	command.Time = max(view.Time(), 1)
	if err := fsm.Validate(view, command); err != nil {
		return api.Plain(err.Error())
	}
	if loss := facts.Removal(m.ID); loss != nil {
		return "it may be needed: without it " + loss.What
	}
	if copies := facts.LastCopies(m.ID); copies != "" {
		return "it may have " + copies
	}
	return ""
}
