package recovery

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// PlanNewIncarnation makes a plan, for operators to sign, to go on after the host's log was put
// back to an earlier state. It changes nothing.
func PlanNewIncarnation(ctx context.Context, n *local.Node, pins *approval.PinnedOperators, reason string) (*Plan, error) {
	const what = "plan a new incarnation"
	view, back, err := restoredHostView(ctx, n)
	if err != nil {
		return nil, operr.Wrap(err, what)
	}
	cluster, _ := view.Cluster()
	if pinned := pins.Current(); pinned.Number > cluster.Operators.Number {
		return nil, operr.Wrap(&fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the host was put back to operator set %d, and set %d is in force here: "+
			"those who were removed since would approve again: restore the host from a later backup, "+
			"made after the last change of operators or policy", cluster.Operators.Number, pinned.Number)}, what)
	}
	shares, err := selectSharing(n, view, nil)
	if err != nil {
		return nil, operr.Wrap(err, what)
	}
	statement := &fsm.RecoverStatement{
		Cluster: cluster.ID, Incarnation: max(cluster.Incarnation, hostlog.IncarnationBefore(back)) + 1,
		Node: n.ID(), Reason: reason, State: view.Digest(), Time: n.Now().UnixMilli(),
		Restore: &fsm.RestoreTerms{Loses: back.Had - min(back.Had, view.Index()), Epoch: shares.highestEpoch},
	}
	notes := []string{fmt.Sprintf("the state ends at entry %d, and this node had come to entry %d: "+
		"every key and every change in between is given up; what devices have of it is kept aside", view.Index(), back.Had)}
	removedBy, incomplete := collectRemovals(ctx, n)
	notes = append(notes, incomplete...)
	if about := declareRemovedMembersLost(view, n.View(), removedBy, statement); about != nil {
		notes = append(append(notes, about...), remainingHoldersNote(view, shares.currentPlan, statement.Lost))
	}
	n.RefreshReports(ctx, n.View())
	notes = append(notes, restartWaitsIfSupported(n, view, statement)...)
	before, _ := n.View().Cluster()
	notes = append(notes, destroyedVersionNotes(view, before.Incarnation > cluster.Incarnation)...)
	notes = append(notes, revertedClientWarnings(n, view)...)
	notes = append(notes, tokenAndLoginNotes(view, statement.Time)...)
	notes = append(append(notes, undoneRevocationsNote), forgottenDeviceWarnings(n, view, statement)...)
	sharing, about, err := shares.addToTerms(statement.Restore, view, statement.Lost, "since")
	if err != nil {
		return nil, operr.Wrap(err, what)
	}
	notes = append(notes, about...)
	plan, err := newPlan(statement, append(notes, shares.uncertainSharingNotes(view, n.ID())...))
	if err == nil {
		plan.Sharing = sharing
	}
	return plan, err
}

// declareRemovedMembersLost names the backup's members that were removed since as lost. It returns a note for each member that
// differs in last, the state from before the host was put back. removedBy is the result of collectRemovals.
func declareRemovedMembersLost(backup, last *fsm.View, removedBy map[dkek.NodeID][]string,
	s *fsm.RecoverStatement) (notes []string) {
	for _, m := range local.SortedMembers(backup) {
		now, stayed := last.Member(m.ID)
		witnesses := strings.Join(removedBy[m.ID], ", ")
		switch removed := witnesses != ""; {
		case removed && m.ID == s.Node: // a statement cannot declare its own node lost
			notes = append(notes, fmt.Sprintf("WARNING: %s made this plan, but was removed according to %s: "+
				"make the plan at another member", m.Name, witnesses))
		case removed:
			s.Lost = append(s.Lost, m.ID)
			notes = append(notes, fmt.Sprintf("%s was removed after the backup, and stays removed, with its share "+
				"(node %v), according to %s", m.Name, m.ID, witnesses))
			if len(removedBy[m.ID]) == 1 && witnesses != local.MemberName(last, s.Node) {
				notes = append(notes, fmt.Sprintf("WARNING: only %[1]s reports that %[2]s was removed. If that is "+
					"false, do not sign: stop %[1]s or block its address, and make a new plan", witnesses, m.Name))
			}
		case !stayed: // an earlier restore has lost it, or its removal
			notes = append(notes, fmt.Sprintf("WARNING: %s is a member again (node %v). If it was stolen or replaced, "+
				"remove it before any reshare", m.Name, m.ID))
		case now.Fingerprint != m.Fingerprint:
			notes = append(notes, fmt.Sprintf("WARNING: the key of %s was rotated, and the backup's key counts again: "+
				"take a later backup, or replace that node afterwards", m.Name))
		}
	}
	for _, m := range local.SortedMembers(last) {
		if _, ok := backup.Member(m.ID); !ok {
			notes = append(notes, fmt.Sprintf("WARNING: %s joined after the backup, and is no member any more (node %v): "+
				"take a later backup, or set its data folder aside and add it again afterwards: nodectl cluster change --add CODE", m.Name, m.ID))
		}
	}
	return notes
}

// BeginIncarnation carries out such a plan, if enough operators have signed it.
func BeginIncarnation(ctx context.Context, n *local.Node, pins *approval.PinnedOperators, plan *Plan, approvals []fsm.Approval) error {
	const what = "begin a new incarnation"
	statement, err := fsm.VerifyRecoverStatement(pins.Current(), plan.Statement, approvals)
	if err != nil {
		return operr.Wrap(err, what)
	}
	_, back, err := restoredHostView(ctx, n)
	if err != nil {
		return operr.Wrap(err, what)
	}
	if had := hostlog.IncarnationBefore(back); statement.Incarnation <= had {
		return operr.Wrap(&fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf("this node was in incarnation %d already: make a new plan", had)}, what)
	}
	if err := checkDeletionWaitLeft(n, statement); err != nil {
		return operr.Wrap(err, what)
	}
	if err := checkPrehashedSupport(ctx, n, approvals); err != nil {
		return operr.Wrap(err, what)
	}
	hash := sha256.Sum256(plan.Statement)
	_, err = n.Propose(ctx, fsm.Command{
		Header: fsm.Header{Request: fsm.RequestID(hash[:16]), Time: statement.Time, Actor: n.Actor()},
		Body:   &fsm.Recover{Statement: plan.Statement, Approvals: approvals, Sharing: plan.Sharing},
	})
	if err != nil {
		return operr.Wrap(err, what)
	}
	return nil
}

// checkPrehashedSupport refuses prehashed signatures while a member may run an older build. That would refuse the
// command, and its state would differ from then on.
func checkPrehashedSupport(ctx context.Context, n *local.Node, approvals []fsm.Approval) error {
	if !slices.ContainsFunc(approvals, fsm.Approval.IsPrehashed) {
		return nil
	}
	before := n.View() // the state from before the host was put back
	n.RefreshReports(ctx, before)
	var older []string
	for _, m := range local.SortedMembers(before) {
		// The report comes first: the member's build may have been put back too.
		if m.ID != n.ID() && cmp.Or(n.MemberStatus(m.ID).MaxCommandVersion, m.ReadsTo) < fsm.PrehashedSince {
			older = append(older, m.Name)
		}
	}
	if len(older) == 0 {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("an operator signed the hash of the plan, "+
		"and a build that refuses such a signature may run at %s: upgrade and start these members, and try again", strings.Join(older, ", "))}
}

// restoredHostView returns the state that the host's log was put back to. It fails if that state has no cluster.
func restoredHostView(ctx context.Context, n *local.Node) (*fsm.View, *hostlog.HostRestoredError, error) {
	m, err := n.Membership()
	if err != nil {
		return nil, nil, local.ErrNoCluster
	}
	var back *hostlog.HostRestoredError
	if _, err := m.Log.ReadBarrier(ctx); !errors.As(err, &back) {
		return nil, nil, errors.Join(&fsm.Error{
			Code:    fsm.WrongState,
			Message: "this node has not seen that a host was put back: ask one that refuses changes for that",
		}, err)
	}
	view := m.State.Machine.State()
	if _, ok := view.Cluster(); !ok {
		return nil, nil, local.ErrBackupTooOld
	}
	return view, back, nil
}
