package members

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Leave is Node.Leave.
func (ms *Manager) Leave(ctx context.Context, reason string) error {
	if _, err := ms.node.Membership(); err != nil {
		return err
	}
	_, err := ms.Propose(ctx, ms.node.NewCommand(ms.node.SelfCaller(), local.NewRequestID(), &fsm.MemberRemove{Node: ms.node.ID(), Reason: reason}))
	return err
}

// Propose commits a request that this node got. It refuses every removal of a member that is
// needed, also if the member itself asks for it.
func (ms *Manager) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if remove, ok := command.Body.(*fsm.MemberRemove); ok {
		view, err := ms.node.LatestView(ctx)
		if err != nil {
			view = ms.node.View() // with this view, checkRemoval says why nothing can be removed
		} else if err := ms.awaitEarlierRemovals(ctx, view); err != nil {
			return fsm.Result{}, err
		}
		if _, operator := view.Operator(command.Actor.Who); remove.AcceptLoss && !operator {
			return fsm.Result{}, &fsm.Error{Code: fsm.NotAllowed, Message: "only an operator may accept the loss of a share"}
		}
		if err := ms.checkRemoval(ctx, view, remove); err != nil {
			return fsm.Result{}, err
		}
		if remove.AcceptLoss && view.CommandVersion() < fsm.AcceptLossSince {
			command.Body = &fsm.MemberRemove{Node: remove.Node, Reason: remove.Reason}
			ctx = local.WithLateAudit(ctx, nil) // without the flag, it would count as protective
		}
	}
	return ms.node.Propose(ctx, command)
}

// earlierRemovalTimeout is how long a removal waits for Raft's configuration to follow the removal before it.
const earlierRemovalTimeout = 5 * time.Second

// awaitEarlierRemovals waits until Raft's configuration has no voter that the state has removed. Such a node stops, and
// checkRemoval counts only the members of the state. So with a second one, Raft could lack its majority for good.
func (ms *Manager) awaitEarlierRemovals(ctx context.Context, view *fsm.View) error {
	m, err := ms.node.Membership()
	if err != nil {
		return err
	}
	group, own := m.Log.(RaftGroup)
	stillVotes := func(server replog.Member) bool {
		_, removed := view.Removed(serverNodeID(server))
		return removed && server.Voter
	}
	end := time.Now().Add(ms.node.ScaleTimeout(earlierRemovalTimeout))
	for own && slices.ContainsFunc(group.Stats().Members, stillVotes) {
		if time.Now().After(end) || !wait.Sleep(ctx, earlierRemovalTimeout/500) {
			return fmt.Errorf("node: %w: the log still counts the vote of a removed member", replog.ErrNotAppended)
		}
	}
	return nil
}

// checkRemoval refuses a removal unless the other members that answer now are a majority, and can bring the keys back. The
// state counts rows, not running members, so the node that gets the request checks before it proposes.
func (ms *Manager) checkRemoval(ctx context.Context, view *fsm.View, remove *fsm.MemberRemove) error {
	gone, ok := view.Member(remove.Node)
	if !ok {
		return nil // the state refuses it, or repeats its answer
	}
	facts := ms.survey.Verified(ctx, view)
	loss := facts.Removal(gone.ID)
	if ms.node.CountsForQuorum(gone) {
		if err := ms.checkQuorumWithout(view, gone); err != nil {
			return err
		}
	}
	if loss == nil {
		return checkLastCopies(ctx, facts, gone, remove)
	}
	refusal := fmt.Sprintf("without %s %s; %s", gone.Name, loss.What, loss.Remedy)
	if copies := facts.LastCopies(gone.ID); copies != "" { // --accept-loss would accept this too
		refusal += ". It may also have " + copies
	}
	switch {
	case !loss.Acceptable:
	case view.DualControl() && view.CommandVersion() < fsm.AcceptLossSince:
		refusal += fmt.Sprintf(". Under dual control, operators can approve --accept-loss only from command version %d on: "+
			"run nodectl cluster upgrade, or turn dual control off for this removal", fsm.AcceptLossSince)
	case remove.AcceptLoss:
		return nil // under dual control, the state demands the approvals
	default:
		refusal += fmt.Sprintf(". To remove it all the same: nodectl cluster remove %s --accept-loss", gone.Name)
	}
	return &fsm.Error{Code: fsm.WrongState, Message: refusal}
}

func (ms *Manager) checkQuorumWithout(view *fsm.View, gone *fsm.Member) error {
	voters, able := 0, 0
	var silent []string
	for _, m := range local.SortedMembers(view) {
		switch {
		case !ms.node.CountsForQuorum(m) || m.ID == gone.ID:
		case ms.node.CanParticipate(m.ID):
			able++
			voters++
		default:
			silent = append(silent, m.Name)
			voters++
		}
	}
	if voters == 0 || able > voters/2 || !ms.node.CanParticipate(gone.ID) {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("without %s there is no quorum: "+
		"of %d voters only %d take part (not %.80s); bring those back, or remove them first: nodectl cluster remove",
		gone.Name, voters, able, strings.Join(silent, ", "))}
}
