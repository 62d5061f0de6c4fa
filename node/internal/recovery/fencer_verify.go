package recovery

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// handleNotice handles a notice from a member. A survivor stores the notice in order to deliver it too. A lost member fences
// itself once a majority of the survivors has sent the notice. A nil result means that the notice is stored or
// that the node is fenced.
func (f *Fencer) handleNotice(ctx context.Context, from dkek.Fingerprint, q notice) error {
	if f.node.FencedErr() != nil {
		return f.node.Fence() // the file may not have been written yet
	}
	view := f.node.View()
	sender, ok := view.MemberByFingerprint(from)
	if !ok {
		return noticeRefusedError("the sender is not a member in this node's state")
	}
	pinned := f.pinnedOperators.Current()
	q.Approvals = filterApprovals(pinned, q.Approvals)
	statement, err := fsm.VerifyRecoverStatement(pinned, q.Statement, q.Approvals)
	if err != nil {
		return err
	}
	if len(removedByStatement(view, statement)) > 0 && view.Incarnation() >= statement.Incarnation {
		f.mu.Lock()
		defer f.mu.Unlock()
		return storeNotice(f.node, q)
	}
	if err := f.checkStatementApplies(ctx, view, statement); err != nil {
		return err
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	f.received[deliveryKey{string(q.Statement), sender.ID}] = true
	all, witnesses := survivors(view, statement), 0
	for _, m := range all {
		if f.received[deliveryKey{string(q.Statement), m.ID}] {
			witnesses++
		}
	}
	if witnesses <= len(all)/2 {
		return noticeRefusedError("only %d of %d survivors have confirmed that the recovered cluster runs",
			witnesses, len(all))
	}
	f.node.Logger().Error("recovery: the operators declared this node lost, and the recovered cluster runs",
		"recovered by", statement.Node, "planned", formatUnixMilli(statement.Time), "reason", statement.Reason)
	return f.node.Fence()
}

// checkStatementApplies returns an error unless a signed statement declares this node lost and is still current.
//
// The operators' signatures show only that they approved a plan. They may have abandoned it, or carried it out on a
// copy of the recovering node's data directory. Such a plan is recognised by what became of the recovering node: it
// was removed, or it has responded as a member since, which a recovered node never does.
func (f *Fencer) checkStatementApplies(ctx context.Context, view *fsm.View, statement *fsm.RecoverStatement) error {
	recovering, isMember := view.Member(statement.Node)
	f.node.RefreshReports(ctx, view) // after a start or a partition, the periodic query may not have run yet
	switch {
	case !slices.Contains(statement.Lost, f.node.ID()):
		return noticeRefusedError("the statement does not declare this node lost")
	case statement.Index == 0:
		return noticeRefusedError("the statement resumes a host's log, which cannot create a second cluster")
	case statement.Incarnation <= view.Incarnation():
		return noticeRefusedError("the statement begins incarnation %d, and this node is already in incarnation %d",
			statement.Incarnation, view.Incarnation())
	case !isMember:
		return noticeRefusedError("the recovering node %v is not a member of this node's cluster", statement.Node)
	case f.node.CachedReport(statement.Node).RespondedAt().UnixMilli() > statement.Time:
		return noticeRefusedError("%s took part in this node's cluster after the plan was made", recovering.Name)
	}
	return nil
}

func noticeRefusedError(format string, args ...any) error {
	return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf(format, args...)}
}

// filterApprovals returns at most one approval for each operator of a set. A lost member may have missed the addition of an
// operator, whose signature must not invalidate the others.
func filterApprovals(set fsm.OperatorSet, approvals []fsm.Approval) (known []fsm.Approval) {
	for _, operator := range set.Operators {
		fingerprint := operator.Fingerprint()
		if i := slices.IndexFunc(approvals, func(a fsm.Approval) bool { return a.Operator == fingerprint }); i >= 0 {
			known = append(known, approvals[i])
		}
	}
	return known
}
