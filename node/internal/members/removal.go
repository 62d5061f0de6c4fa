package members

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// The removal of a member is permanent. It can leave the cluster without a quorum, or with too few
// readable shares to reconstruct the DKEK. The state machine cannot rule that out, because it does
// not know which members are running. The node that receives the request therefore polls the members
// before it proposes a removal.
//
// An operator can override some of these checks with nodectl cluster remove --accept-loss, which sets
// the command's AcceptLoss field.

// Leave removes this node from its cluster, subject to the checks of [Manager.Propose]. reason is
// recorded with the removal.
func (m *Manager) Leave(ctx context.Context, reason string) error {
	if _, err := m.node.Membership(); err != nil {
		return err // the node is in no cluster
	}
	removal := &fsm.MemberRemove{Node: m.node.ID(), Reason: reason}
	_, err := m.Propose(ctx, m.node.NewCommand(m.node.SelfCaller(), local.NewRequestID(), removal))
	return err
}

// Propose commits a command, like [local.Node.Propose]. For an [fsm.MemberRemove], Propose
// first checks that the cluster can do without the member (see [Manager.checkRemoval]), even if the
// member itself is the requester.
func (m *Manager) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if removal, ok := command.Body.(*fsm.MemberRemove); ok {
		return m.proposeRemoval(ctx, command, removal)
	}
	return m.node.Propose(ctx, command)
}

// proposeRemoval checks and commits command, whose body is removal.
func (m *Manager) proposeRemoval(ctx context.Context, command fsm.Command,
	removal *fsm.MemberRemove) (fsm.Result, error) {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		// There is probably no quorum. Continue with the local state, since checkRemoval may be
		// able to report a more helpful reason for the refusal.
		view = m.node.View()
	} else if err := m.awaitEarlierRemovals(ctx, view); err != nil {
		return fsm.Result{}, err
	}
	requester := command.Actor.Who
	if _, isOperator := view.Operator(requester); removal.AcceptLoss && !isOperator {
		return fsm.Result{}, &fsm.Error{
			Code:    fsm.NotAllowed,
			Message: "only an operator may remove a member with --accept-loss",
		}
	}
	if err := m.checkRemoval(ctx, view, removal); err != nil {
		return fsm.Result{}, err
	}

	if removal.AcceptLoss && view.CommandVersion() < fsm.AcceptLossSince {
		// This command version has no AcceptLoss field, so propose a plain removal.
		command.Body = &fsm.MemberRemove{Node: removal.Node, Reason: removal.Reason}
		// Require the audit record to be delivered before this removal is reported as successful.
		//
		// The caller may have waived that requirement for plain removals with WithLateAudit, so that a stolen
		// node can be removed while auditing fails. This removal now looks plain, but it accepts a loss and
		// does not qualify. Passing nil revokes the waiver.
		ctx = local.WithLateAudit(ctx, nil)
	}
	return m.node.Propose(ctx, command)
}

// The timeout and the polling interval of [Manager.awaitEarlierRemovals].
const (
	earlierRemovalTimeout      = 5 * time.Second
	earlierRemovalPollInterval = 10 * time.Millisecond
)

// awaitEarlierRemovals waits until the Raft configuration has no voter that view lists as removed. It
// returns at once if the node uses its host program's log instead of its own Raft group.
//
// A removal is committed to the state first, and the leader then changes the Raft configuration. In
// between, the removed node has stopped, but Raft still counts it as a voter. checkRemoval considers
// only the members in the state, so a second removal at that point could cost Raft its majority
// for good.
func (m *Manager) awaitEarlierRemovals(ctx context.Context, view *fsm.View) error {
	membership, err := m.node.Membership()
	if err != nil {
		return err
	}
	group, hasOwnGroup := membership.Log.(RaftGroup)
	if !hasOwnGroup {
		return nil
	}

	isRemovedVoter := func(server replog.Member) bool {
		_, removed := view.Removed(serverNodeID(server))
		return removed && server.Voter
	}
	deadline := time.Now().Add(m.node.ScaleTimeout(earlierRemovalTimeout))
	for slices.ContainsFunc(group.Stats().Members, isRemovedVoter) {
		if time.Now().After(deadline) || !wait.Sleep(ctx, earlierRemovalPollInterval) {
			return fmt.Errorf("node: %w: an earlier removal of a member is still in progress; try again shortly",
				replog.ErrNotAppended)
		}
	}
	return nil
}

// checkRemoval polls the members, and returns an error if the removal would cost the cluster any of these:
//
//   - Its quorum.
//   - The ability to provision a device; see [safety.Facts.RemovalLoss].
//   - The last working device for a key, or the last copy of a quarantined key; see [checkLastCopies].
//
// removal.AcceptLoss overrides the last two checks, but never allows the number of holders among the
// members to fall below the threshold.
func (m *Manager) checkRemoval(ctx context.Context, view *fsm.View, removal *fsm.MemberRemove) error {
	leaving, ok := view.Member(removal.Node)
	if !ok {
		return nil // the state machine rejects the command, or repeats its result if this is a retry
	}
	// Refresh the members' status reports, and make the reachable holders read their shares again.
	facts := m.survey.CollectVerifiedFacts(ctx, view)
	// loss is nil if the removal does not cost the ability to provision a device.
	loss := facts.RemovalLoss(leaving.ID)
	if m.node.CountsForQuorum(leaving) {
		if err := m.checkQuorumWithout(view, leaving); err != nil {
			return err
		}
	}
	if loss == nil {
		return checkLastCopies(ctx, facts, leaving, removal)
	}

	// The removal causes a loss, so it is refused unless an operator can accept the loss and has done so.
	message := fmt.Sprintf("without %s %s; %s", leaving.Name, loss.Description, loss.Remedy)
	// AcceptLoss also gives up the last copies of keys, so the operator must learn of them now.
	if lastCopies := facts.DescribeLastCopies(leaving.ID); lastCopies != "" {
		message += ". The node may also have " + lastCopies
	}
	refusal := &fsm.Error{Code: fsm.WrongState, Message: message}
	switch {
	case !loss.Acceptable:
		// Fewer holders than the threshold would remain members, which nobody can override.
	case view.DualControl() && view.CommandVersion() < fsm.AcceptLossSince:
		// Under dual control, accepting the loss needs approvals. At this command version, however,
		// proposeRemoval sends a plain removal, for which the state machine would not require them.
		return cause.LossNeedsUpgrade.Wrap(refusal, fsm.AcceptLossSince)
	case removal.AcceptLoss:
		return nil // under dual control, the state machine checks the approvals
	default:
		return cause.RemovalHasLoss.Wrap(refusal, leaving.Name)
	}
	return refusal
}

// checkQuorumWithout returns an error if the leaving member is available, but at most half of the other voters
// are, so that they have no quorum. A member is available if it is reachable, is not lagging and can
// write its log. The check relies on the cached status reports, which the caller must have refreshed.
func (m *Manager) checkQuorumWithout(view *fsm.View, leaving *fsm.Member) error {
	voters, available := 0, 0 // not counting leaving
	var unavailableNames []string
	for _, member := range local.SortedMembers(view) {
		if !m.node.CountsForQuorum(member) || member.ID == leaving.ID {
			continue
		}
		voters++
		if m.node.CanParticipate(member.ID) {
			available++
		} else {
			unavailableNames = append(unavailableNames, member.Name)
		}
	}

	// The state machine itself refuses to remove the last voter. Removing a voter that is already
	// unavailable cannot make things worse.
	if voters == 0 || available > voters/2 || !m.node.CanParticipate(leaving.ID) {
		return nil
	}
	return cause.RemovalLosesQuorum.Wrap(local.WrongState(
		"without %s there would be no quorum: of %d remaining voters, only %d would be available (unavailable: %.80s)",
		leaving.Name, voters, available, strings.Join(unavailableNames, ", ")))
}
