package members

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// An embedded node can replicate its state through the log of its host program, the host log. The
// host program then decides which servers that log has and which of them vote. Servers and members
// are matched by name, and a member without a server is called absent. That needs a complete list of
// names, so no member counts as absent while the list of servers is empty or a server's name is unknown.
//
// The leader updates the member table of the replicated state to follow the host log. It promotes a
// member whose server has become a voter, and removes a member that has been absent for too long,
// unless [Manager.RemovalBlocker] finds that the cluster may still need that member.

// hostReconcileTimeout limits the time in which [Manager.reconcileWithHostLog] confirms and proposes
// the changes that it has found.
const hostReconcileTimeout = 10 * time.Second

// reconcileWithHostLog proposes the promotions and removals that are due. It must be called on the
// leader.
//
// A leader can see a change of the host log's servers that is never committed, for example if it has
// lost its quorum. It must not act on such a change. reconcileWithHostLog therefore performs a read
// barrier, a linearisable read that succeeds only with a quorum. It proposes only the promotions and
// removals that are due both before and after the barrier.
func (m *Manager) reconcileWithHostLog(ctx context.Context, log *hostlog.Log) error {
	dueBeforeBarrier := m.dueMemberChanges(ctx, log)
	if len(dueBeforeBarrier) == 0 {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(hostReconcileTimeout))
	defer cancel()
	if _, err := m.node.LatestView(ctx); err != nil { // the read barrier
		return err
	}
	var errs []error
	for change := range m.dueMemberChanges(ctx, log) {
		if dueBeforeBarrier[change] {
			_, err := m.node.ProposeAsSelf(ctx, change.command())
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// A memberChange is the removal or the promotion of one member.
type memberChange struct {
	node   dkek.NodeID
	action memberAction
}

type memberAction int

const (
	promoteToVoter memberAction = iota
	removeMember
)

// command returns the body of the command that carries out c.
func (c memberChange) command() fsm.Body {
	if c.action == removeMember {
		return &fsm.MemberRemove{Node: c.node, Reason: "removed from the host's log"}
	}
	return &fsm.MemberPromote{Node: c.node}
}

// dueMemberChanges updates the record of absences, and returns the set of changes that are due now.
func (m *Manager) dueMemberChanges(ctx context.Context, log *hostlog.Log) map[memberChange]bool {
	view := m.node.View()
	changes := map[memberChange]bool{}
	absent := m.updateAbsences(view)
	for _, id := range m.findRemovable(ctx, view, absent) {
		changes[memberChange{node: id, action: removeMember}] = true
	}

	// Promote each member whose server has become a voter.
	servers := log.Members()
	for _, server := range servers {
		for member := range view.Members() {
			if server.Voter && member.Name == server.Name && !member.Voter {
				changes[memberChange{node: member.ID, action: promoteToVoter}] = true
			}
		}
	}
	return changes
}

// findRemovable returns the IDs of the members that have been absent for m.removeAfter, and for which
// [Manager.RemovalBlocker] returns "", meaning that nothing blocks their removal.
func (m *Manager) findRemovable(ctx context.Context, view *fsm.View, absent []*fsm.Member) []dkek.NodeID {
	var overdue []*fsm.Member
	for _, member := range absent {
		if m.absences.isAbsentFor(member.ID, m.removeAfter) {
			overdue = append(overdue, member)
		}
	}
	if len(overdue) == 0 {
		return nil
	}

	// Whether a removal is safe depends on facts about the members' shares and devices. A removal must be
	// based on verified facts, for which the reachable holders read their shares again. That is too
	// expensive to repeat every second while a removal is blocked. So first derive the facts from the
	// members' status reports, which is cheap, and verify them only if they would allow a removal.
	m.node.RefreshReports(ctx, view)
	facts := m.survey.Facts(view)
	seemsRemovable := func(member *fsm.Member) bool { return m.RemovalBlocker(view, facts, member) == "" }
	if slices.ContainsFunc(overdue, seemsRemovable) {
		facts = m.survey.CollectVerifiedFacts(ctx, view)
	}

	var removable []dkek.NodeID
	for _, member := range overdue {
		if m.RemovalBlocker(view, facts, member) == "" {
			removable = append(removable, member.ID)
		}
	}
	return removable
}

// updateAbsences records which members are absent now, and returns them. It logs each member that has
// become absent or has returned since the previous call.
func (m *Manager) updateAbsences(view *fsm.View) []*fsm.Member {
	var absent []*fsm.Member
	var absentIDs []dkek.NodeID
	for member := range view.Members() {
		if m.node.IsAbsentFromHostLog(member) {
			absent = append(absent, member)
			absentIDs = append(absentIDs, member.ID)
		}
	}

	removeAt := m.node.Now().Add(max(m.removeAfter, 0)) // a negative removeAfter means at once
	newlyAbsent, noLongerAbsent := m.absences.update(absentIDs, removeAt)
	for _, id := range newlyAbsent {
		m.node.Logger().Warn("members: a member has left the host program's Raft cluster, "+
			"and will be removed at the time shown. To keep it, add it to that Raft cluster again. "+
			"A member whose share or device is still needed is not removed",
			"member", local.MemberName(view, id), "removed", removeAt)
	}
	for _, id := range noLongerAbsent {
		if member, ok := view.Member(id); ok { // otherwise it was removed, and has not returned
			m.node.Logger().Info("members: a member has returned to the host program's Raft cluster",
				"member", member.Name)
		}
	}
	return absent
}

// AwaitInHostLog waits briefly until the host log has a server with the name of a joining node. If
// there is none, it returns an error that refuses the join, because the new member would be absent
// from the start and would eventually be removed. It returns nil if this node uses no host log.
func (m *Manager) AwaitInHostLog(ctx context.Context, name string) error {
	log, hosted := m.node.HostLog()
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
	// The name has not been validated yet, so it is truncated to the longest valid length.
	return &fsm.Error{
		Code: fsm.WrongState,
		Message: fmt.Sprintf("the host program's Raft cluster has no member %.63s: add it there first, then join",
			name),
	}
}

// CheckJoinConflict returns an error if another member has the name or address of a joining node. It
// applies with or without a host log.
//
// The state machine would reject such a join too, but without advice. The usual cause is a member's
// machine that tries to join again with an empty data directory.
func (m *Manager) CheckJoinConflict(joiner fsm.NewMember) error {
	for member := range m.node.View().Members() {
		if member.ID != joiner.ID && (member.Name == joiner.Name || member.Addr == joiner.Addr) {
			message := fmt.Sprintf("member %s at %s (ID %s) already has this name or address",
				member.Name, local.NormaliseAddress(member.Addr), member.ID)
			return cause.MemberExists.Wrap(&fsm.Error{Code: fsm.Exists, Message: message}, member.ID)
		}
	}
	return nil
}

// hostMemberTimeout is how long [Manager.AwaitInHostLog] waits for a joining node's server to appear
// in this node's copy of the host log.
const hostMemberTimeout = 2 * time.Second

// HasHostMember reports whether one of a host log's servers has the given name.
func HasHostMember(servers []hostlog.HostMember, name string) bool {
	return slices.ContainsFunc(servers, func(server hostlog.HostMember) bool { return server.Name == name })
}
