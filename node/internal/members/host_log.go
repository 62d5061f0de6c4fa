package members

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// reconcileWithHostLog changes the table of members to match the host's log. It compares them twice, with
// a read barrier in between: a leader may see a change that is never committed.
func (ms *Manager) reconcileWithHostLog(ctx context.Context, log *hostlog.Log) error {
	due := ms.dueMemberChanges(ctx, log)
	if len(due) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(10*time.Second))
	defer cancel()
	if _, err := ms.node.LatestView(ctx); err != nil {
		return err
	}
	var errs []error
	for change := range ms.dueMemberChanges(ctx, log) {
		if due[change] {
			_, err := ms.node.ProposeAsSelf(ctx, change.command())
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// memberChange is one difference between the table of members and the host's log.
type memberChange struct {
	node   dkek.NodeID
	remove bool // otherwise it has a vote
}

func (c memberChange) command() fsm.Body {
	if c.remove {
		return &fsm.MemberRemove{Node: c.node, Reason: "removed from the host's log"}
	}
	return &fsm.MemberPromote{Node: c.node}
}

// dueMemberChanges returns the changes that are due now.
func (ms *Manager) dueMemberChanges(ctx context.Context, log *hostlog.Log) map[memberChange]bool {
	view := ms.node.View()
	changes := map[memberChange]bool{}
	var over []*fsm.Member
	for _, m := range ms.updateAbsences(view) {
		if ms.absences.isAbsentFor(m.ID, ms.removeAfter) {
			over = append(over, m)
		}
	}
	var facts safety.Facts
	if len(over) > 0 { // this runs every second, so shares are read only for a removal that the reports allow
		ms.node.RefreshReports(ctx, view)
		facts = ms.survey.Facts(view)
	}
	if slices.ContainsFunc(over, func(m *fsm.Member) bool { return ms.RemovalBlocker(view, facts, m) == "" }) {
		facts = ms.survey.Verified(ctx, view)
	}
	for _, m := range over {
		if ms.RemovalBlocker(view, facts, m) == "" {
			changes[memberChange{m.ID, true}] = true
		}
	}
	for _, host := range log.Members() {
		for m := range view.Members() {
			if host.Voter && m.Name == host.Name && !m.Voter {
				changes[memberChange{m.ID, false}] = true
			}
		}
	}
	return changes
}

// updateAbsences returns the absent members, and logs who has been absent since the last call and who
// is back.
func (ms *Manager) updateAbsences(view *fsm.View) []*fsm.Member {
	var absent []*fsm.Member
	var ids []dkek.NodeID
	for m := range view.Members() {
		if ms.node.IsAbsentFromHostLog(m) {
			absent, ids = append(absent, m), append(ids, m.ID)
		}
	}
	ends := ms.node.Now().Add(max(ms.removeAfter, 0))
	gone, back := ms.absences.update(ids, ends)
	for _, id := range gone {
		ms.node.Logger().Warn("members: the host's log has no server of this member any more", "member", local.MemberName(view, id), "removed", ends)
	}
	for _, id := range back {
		if m, ok := view.Member(id); ok {
			ms.node.Logger().Info("members: the host's log has this member's server again", "member", m.Name)
		}
	}
	return absent
}

// AwaitInHostLog refuses a joiner that the host's log does not have: the joiner would be removed
// again.
func (ms *Manager) AwaitInHostLog(ctx context.Context, name string) error {
	log, hosted := ms.node.HostLog()
	if !hosted {
		return nil
	}
	for start := time.Now(); time.Since(start) < hostMemberTimeout; {
		if HasHostMember(log.Members(), name) {
			return nil
		}
		if !wait.Sleep(ctx, PollInterval) {
			break
		}
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the host's log has no member %.63s: add it there first, then join", name)}
}

// CheckJoinConflict refuses a joiner with the name or address of a member. It is often the same machine
// with an empty data folder, which the state's own refusal does not say.
func (ms *Manager) CheckJoinConflict(joiner fsm.NewMember) error {
	for m := range ms.node.View().Members() {
		if m.ID != joiner.ID && (m.Name == joiner.Name || m.Addr == joiner.Addr) {
			return &fsm.Error{Code: fsm.Exists, Message: fmt.Sprintf("there is a member %s at %s already, with ID %s: "+
				"if this node replaces it, first remove that member for ever: nodectl cluster remove %s",
				m.Name, local.NormaliseAddress(m.Addr), m.ID, m.ID)}
		}
	}
	return nil
}

// hostMemberTimeout is how long AwaitInHostLog waits for a joiner's host to appear in this member's log.
const hostMemberTimeout = 2 * time.Second

func HasHostMember(members []hostlog.HostMember, name string) bool {
	return slices.ContainsFunc(members, func(m hostlog.HostMember) bool { return m.Name == name })
}
