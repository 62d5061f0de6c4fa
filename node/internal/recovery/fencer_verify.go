package recovery

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// This file contains the receiving side of the [Fencer].
//
// A notice is the signed statement of a recovery or restore. The members that continue in the recovered
// cluster, the survivors, send it to the members that were declared lost. A lost member that accepts it
// fences itself, and from then on refuses key operations and changes. The checks here prevent a notice
// from being misused to shut down a healthy cluster.
//
// The statement is the recovery plan that the operators signed. It names the lost members, the node that made the
// plan (statement.Node) and the new incarnation, a number that grows with each recovery or restore.

// handleNotice handles a notice from the peer whose node key has the fingerprint from.
//
// If this node is in the recovered cluster, it stores the notice, in order to deliver it too. If this
// node is declared lost, it fences itself once a majority of the survivors has sent the notice. A nil
// result means that the notice is stored or that the node is fenced.
func (f *Fencer) handleNotice(ctx context.Context, from dkek.Fingerprint, msg notice) error {
	if f.node.FencedErr() != nil {
		return f.node.Fence() // already fenced, but an earlier call may have failed to persist that
	}

	view := f.node.View()
	sender, ok := view.MemberByFingerprint(from)
	if !ok {
		return noticeRefusedError("the sender is not a member of this node's cluster")
	}
	operators := f.pinnedOperators.Current()
	msg.Approvals = filterApprovals(operators, msg.Approvals)
	statement, err := fsm.VerifyRecoverStatement(operators, msg.Statement, msg.Approvals)
	if err != nil {
		return err
	}

	// This node is in the recovered cluster if the recovery has taken effect in its own state: the statement has
	// removed lost members, and the state has reached the statement's incarnation.
	inRecoveredCluster := len(removedByStatement(view, statement)) > 0 && view.Incarnation() >= statement.Incarnation
	if inRecoveredCluster {
		f.mu.Lock()
		defer f.mu.Unlock()
		return storeNotice(f.node, msg)
	}
	if err := f.checkStatementApplies(ctx, view, statement); err != nil {
		return err
	}
	return f.fenceIfConfirmed(view, sender.ID, msg, statement)
}

// fenceIfConfirmed records that sender has delivered msg, and fences this node if a majority of the survivors
// has now done so. Otherwise it returns an error. statement is the verified form of msg.Statement.
//
// The majority shows that the recovery really took place. It prevents a single member from fencing the others
// with a plan that was signed but never carried out.
func (f *Fencer) fenceIfConfirmed(
	view *fsm.View, sender dkek.NodeID, msg notice, statement *fsm.RecoverStatement,
) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.received[deliveryKey{string(msg.Statement), sender}] = true
	allSurvivors := survivors(view, statement)
	confirmations := 0
	for _, m := range allSurvivors {
		if f.received[deliveryKey{string(msg.Statement), m.ID}] {
			confirmations++
		}
	}
	if confirmations <= len(allSurvivors)/2 {
		return noticeRefusedError("only %d of %d survivors have confirmed that the recovered cluster is running; "+
			"waiting for a majority",
			confirmations, len(allSurvivors))
	}

	f.node.Logger().Error("recovery: the operators declared this node lost and recovered the cluster without it, "+
		"so this node will refuse all work; see docs/repair/restore.md#if-the-lost-nodes-return",
		"recovered by", statement.Node, "planned", formatUnixMilli(statement.Time), "reason", statement.Reason)
	return f.node.Fence()
}

// checkStatementApplies returns an error unless statement, whose signatures the caller has verified,
// declares this node lost and is still current.
//
// The signatures show only that the operators approved a plan. They may have abandoned it, or carried
// it out on a copy of the data directory. The recovering node, which made the plan, would then have stayed
// in this node's cluster. A node that really was recovered does not respond to lost members. The statement
// is therefore refused if the recovering node has responded to a status query since the plan was made. It is
// also refused if this node's cluster no longer has the recovering node as a member.
func (f *Fencer) checkStatementApplies(ctx context.Context, view *fsm.View, statement *fsm.RecoverStatement) error {
	recoveringNode, isMember := view.Member(statement.Node)

	// Query the members' status now, so that CachedReport below is up to date. After a start or a network
	// partition, the periodic query may not have reached the recovering node yet.
	f.node.RefreshReports(ctx, view)

	switch {
	case !slices.Contains(statement.Lost, f.node.ID()):
		return noticeRefusedError("the recovery plan does not declare this node lost")
	case statement.Index == 0:
		// A statement without a log index resumed embedded nodes whose host program was restored from a backup
		// under an older release. Those nodes continued in the host program's Raft log, and started no new log.
		return noticeRefusedError("the plan is for a host program's log, which cannot create a second cluster, " +
			"so this node ignores the notice that it is lost")
	case statement.Incarnation <= view.Incarnation():
		return noticeRefusedError("the recovery plan is out of date: it begins incarnation %d, "+
			"but this node is already in incarnation %d",
			statement.Incarnation, view.Incarnation())
	case !isMember:
		return noticeRefusedError("the recovering node %v is not a member of this node's cluster", statement.Node)
	case f.node.CachedReport(statement.Node).RespondedAt().UnixMilli() > statement.Time:
		return noticeRefusedError("the recovering node %s was still active in this node's cluster after the plan "+
			"was created, so this node ignores the notice that it is lost", recoveringNode.Name)
	}
	return nil
}

// noticeRefusedError returns an error that tells the sender of a notice why this node is not fenced.
func noticeRefusedError(format string, args ...any) error {
	return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf(format, args...)}
}

// filterApprovals returns the first approval by each operator in set, and drops all others. A lost member
// may have missed the addition of an operator, whose signature would cause the verification to fail even
// if the remaining ones suffice.
func filterApprovals(set fsm.OperatorSet, approvals []fsm.Approval) (filtered []fsm.Approval) {
	for _, operator := range set.Operators {
		fingerprint := operator.Fingerprint()
		if i := slices.IndexFunc(approvals, func(a fsm.Approval) bool { return a.Operator == fingerprint }); i >= 0 {
			filtered = append(filtered, approvals[i])
		}
	}
	return filtered
}
