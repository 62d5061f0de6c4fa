package recovery

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// This file resumes a cluster of embedded nodes after their host program was restored from a backup.
//
// Such nodes keep their replicated state in the host program's log, so that restore takes the state back
// in time. The nodes notice this, and refuse all changes until the operators have approved a new
// incarnation. The [fsm.Recover] command that begins it is committed through the log like any other.
//
// Two states are involved. The restored state is the one that the log now has. The previous state is the
// one from before the restore. If the node still has the previous state, [local.Node.View] continues to
// return that state until the log has caught up with it or the new incarnation begins.
//
// The operators approve a [Plan]. Its statement specifies the new incarnation, and is the part that they
// sign. Its notes are unsigned messages that describe the consequences.

// PlanNewIncarnation returns an unsigned plan for resuming the cluster with the restored state. It fails
// unless this node has noticed that the host program was restored. It does not modify the state.
//
// The plan lists as lost the other members that are reported as removed after the backup. It leaves the
// clients and devices as they are in the backup, so it names the changes that the operators have to repeat.
// backupDir is the node's own directory of backups, or "".
func PlanNewIncarnation(
	ctx context.Context, n *local.Node, operators *approval.PinnedOperators, backupDir, reason string,
) (*Plan, error) {
	const op = "plan to resume the cluster"
	restored, rollback, err := restoredHostView(ctx, n)
	if err != nil {
		return nil, operr.Wrap(err, op)
	}
	cluster, _ := restored.Cluster() // restoredHostView has checked that it exists
	// Each change of the operators or the policy creates an operator set with a higher number. A resume must
	// not return to an older set, which may include operators who were removed since.
	if pinned := operators.Current(); pinned.Number > cluster.Operators.Number {
		message := fmt.Sprintf("the host program's backup has operator set %d, but the current set is %d, "+
			"so removed operators could approve again: restore the host program from a backup made after the last "+
			"change of operators or policy", cluster.Operators.Number, pinned.Number)
		return nil, operr.Wrap(&fsm.Error{Code: fsm.WrongState, Message: message}, op)
	}
	// Select the sharing that will be current: that of the restored state, or a later one proven to this node.
	selection, err := selectSharing(n, restored)
	if err != nil {
		return nil, operr.Wrap(err, op)
	}

	// The statement has no Index or Term, since the host program's log assigns those.
	lastApplied := rollback.Had // the index that this node had reached before the restore
	// The number of discarded entries is 0 if the log has grown past that index again.
	discarded := lastApplied - min(lastApplied, restored.Index())
	statement := &fsm.RecoverStatement{
		Cluster:     cluster.ID,
		Incarnation: max(cluster.Incarnation, hostlog.IncarnationBeforeRestore(rollback)) + 1,
		Node:        n.ID(),
		Reason:      reason,
		State:       restored.Digest(),
		Time:        n.Now().UnixMilli(),
		Restore:     &fsm.RestoreTerms{Loses: discarded, Epoch: selection.highestEpoch},
	}
	notes := []string{fmt.Sprintf("the restored state ends at log entry %d, but this node had reached entry %d: "+
		"all keys and changes in between will be lost; any such keys that remain in devices will be quarantined",
		restored.Index(), lastApplied)}

	// Members that were removed after the backup are in the restored state again. Find out which they are.
	removalReporters, silentMemberNotes := collectRemovals(ctx, n)
	notes = append(notes, silentMemberNotes...)
	memberNotes := declareRemovedMembersLost(restored, n.View(), removalReporters, statement) // sets statement.Lost
	if memberNotes != nil {
		notes = append(notes, memberNotes...)
		notes = append(notes, remainingHoldersNote(restored, selection.currentPlan, statement.Lost))
	}

	// A discarded entry may have cancelled a key deletion, which is now pending again. Set statement.Wait to
	// postpone such deletions.
	notes = append(notes, restartDeletionWaits(restored, statement)...)
	hadLaterIncarnation := n.View().Incarnation() > restored.Incarnation()
	notes = append(notes, destroyedVersionNotes(restored, hadLaterIncarnation)...)
	notes = append(notes, tokenAndLoginNotes(restored, statement.Time)...)

	// If the selected sharing is later than the backup's, record it in statement.Restore and in the plan.
	encodedSharing, sharingNotes, err := selection.addToTerms(statement.Restore, restored, statement.Lost)
	if err != nil {
		return nil, operr.Wrap(err, op)
	}
	notes = append(notes, sharingNotes...)
	notes = append(notes, selection.uncertainSharingNotes(restored, n.ID())...)

	plan, err := newPlan(statement, notes)
	if err != nil {
		return nil, err
	}
	plan.Proof, plan.Sharing = restored.ProveCluster(), encodedSharing
	plan.addFindings(ctx, n, operators, backupDir, restored, statement, selection)
	return plan, nil
}

// declareRemovedMembersLost adds to statement.Lost the members of the restored state that are reported
// as removed, except for the statement's own node. removalReporters maps each removed member to the names
// of the members that report this.
//
// It returns notes on those removals, and on the other differences in membership between the restored
// state and the previous one.
func declareRemovedMembersLost(
	restored, previous *fsm.View, removalReporters map[dkek.NodeID][]string, statement *fsm.RecoverStatement,
) (notes []string) {
	for _, m := range local.SortedMembers(restored) {
		previousRow, inPrevious := previous.Member(m.ID)
		reporters := strings.Join(removalReporters[m.ID], ", ")
		removed := reporters != ""
		switch {
		case removed && m.ID == statement.Node: // a statement cannot declare its own node lost
			notes = append(notes, fmt.Sprintf("WARNING: %s created this plan, but was removed according to %s: "+
				"create the plan on another member", m.Name, reporters))

		case removed:
			statement.Lost = append(statement.Lost, m.ID)
			notes = append(notes, fmt.Sprintf("%s was removed after the backup, and stays removed, with its share "+
				"(node %v), according to %s", m.Name, m.ID, reporters))
			// Reports are not signed by operators, so a malicious member could invent a removal. Warn if the
			// only report comes from a member other than the one that makes the plan.
			if len(removalReporters[m.ID]) == 1 && reporters != local.MemberName(previous, statement.Node) {
				notes = append(notes, fmt.Sprintf("WARNING: only %[1]s reports that %[2]s was removed. If that is "+
					"false, do not sign: stop %[1]s or block its address, and create a new plan", reporters, m.Name))
			}

		case !inPrevious:
			// The previous state does not have m, yet nobody reports its removal. An earlier restore may
			// have discarded either the member or the record of its removal.
			notes = append(notes, fmt.Sprintf("WARNING: %s is a member again (node %v). If it was stolen or replaced, "+
				"remove it before any reshare", m.Name, m.ID))

		case previousRow.Fingerprint != m.Fingerprint:
			notes = append(notes, fmt.Sprintf("WARNING: the node key of %s was rotated after the backup, "+
				"and its old key will be valid again: use a newer backup, or replace that node afterwards", m.Name))
		}
	}

	for _, m := range local.SortedMembers(previous) {
		if _, ok := restored.Member(m.ID); !ok {
			notes = append(notes, fmt.Sprintf("WARNING: %s joined after the backup, "+
				"and will no longer be a member (node %v): "+
				"use a newer backup to keep it. Otherwise, after resuming, move its data directory away "+
				"and add the node again with "+
				"nodectl cluster change --add CODE", m.Name, m.ID))
		}
	}
	return notes
}

// BeginIncarnation carries out a plan that [PlanNewIncarnation] made on this node, by proposing it to
// the log. approvals must contain the signatures of enough of the pinned operators.
func BeginIncarnation(
	ctx context.Context, n *local.Node, operators *approval.PinnedOperators, plan *Plan, approvals []fsm.Approval,
) error {
	const op = "resume the cluster"
	statement, err := fsm.VerifyRecoverStatement(operators.Current(), plan.Statement, approvals)
	if err != nil {
		return operr.Wrap(err, op)
	}
	if statement.Node != n.ID() {
		message := fmt.Sprintf("the plan was created on %[1]s, but this node is %[2]s: "+
			"send it to %[1]s (--addr), with the same signatures", local.MemberName(n.View(), statement.Node), n.Name())
		return operr.Wrap(&fsm.Error{Code: fsm.NotAllowed, Message: message}, op)
	}
	restored, rollback, err := restoredHostView(ctx, n)
	if err != nil {
		return operr.Wrap(err, op)
	}
	// If the same backup is restored a second time, the plan from the first time matches the state again.
	// Reusing that plan would not help: the members have already been in its incarnation, and refuse
	// changes until a higher one begins.
	if reached := hostlog.IncarnationBeforeRestore(rollback); statement.Incarnation <= reached {
		return operr.Wrap(&fsm.Error{
			Code: fsm.Conflict,
			Message: fmt.Sprintf("the plan is out of date (this node has already reached incarnation %d, "+
				"through another resume or restore): create a new plan", reached),
		}, op)
	}
	if err := checkDeletionWaitLeft(n, statement); err != nil {
		return operr.Wrap(err, op)
	}
	if err := checkMembersUpgraded(ctx, n); err != nil {
		return operr.Wrap(err, op)
	}

	// The 16-byte request ID is derived from the statement, so that a retry has the same ID.
	hash := sha256.Sum256(plan.Statement)
	command := fsm.Command{
		Header: fsm.Header{Request: fsm.RequestID(hash[:16]), Time: statement.Time, Actor: n.Actor()},
		Body:   &fsm.Recover{Statement: plan.Statement, Approvals: approvals, Sharing: plan.Sharing},
	}
	// Validate the command here, because the leader appends a Recover command without doing so. Even a refused
	// log entry would use up the request ID and change the state. A plan is signed for one exact state, so the
	// operators would then have to sign a new plan.
	if err := fsm.Validate(restored, command); err != nil {
		return operr.Wrap(err, op)
	}
	if _, err := n.Propose(ctx, command); err != nil {
		return operr.Wrap(err, op)
	}
	return nil
}

// checkMembersUpgraded returns an error if another member reports a build below [fsm.MinLiveVersion], as it may
// after the restore of the host program has replaced its build too. That member could reject the statement while the
// others apply it, and its state would diverge. The cluster's command version offers no protection here, because it
// cannot be raised before the nodes resume. A member that is down is not checked, since it cannot be removed either.
func checkMembersUpgraded(ctx context.Context, n *local.Node) error {
	previous := n.View()
	n.PollMembers(ctx, previous)

	var outdated []string
	for _, m := range local.SortedMembers(previous) {
		if version := n.ReportedMaxVersion(m); version != 0 && version < fsm.MinLiveVersion {
			outdated = append(outdated, m.Name)
		}
	}
	if len(outdated) == 0 {
		return nil
	}
	return &fsm.Error{
		Code: fsm.WrongState,
		Message: fmt.Sprintf("these members run a build that is too old to resume: %s. "+
			"Start them with this build, and try again", strings.Join(outdated, ", ")),
	}
}

// restoredHostView returns the restored state, and a description of how far this node had advanced before
// the restore. It fails if the node has not noticed a restore, or if the backup predates the cluster.
func restoredHostView(ctx context.Context, n *local.Node) (*fsm.View, *hostlog.HostRestoredError, error) {
	membership, err := n.Membership()
	if err != nil {
		return nil, nil, local.ErrNoCluster
	}

	// A read barrier normally waits until the state is up to date. After a restore of the host program, it
	// fails with a HostRestoredError instead, which is the outcome required here.
	_, err = membership.Log.ReadBarrier(ctx)
	var rollback *hostlog.HostRestoredError
	if !errors.As(err, &rollback) {
		return nil, nil, errors.Join(&fsm.Error{
			Code: fsm.WrongState,
			Message: "this node has detected no rollback of the host program's log: " +
				"send the command to a node that reports the host program's restore. " +
				"If no node reports it, no resume is needed",
		}, err)
	}

	view := membership.State.Machine.State() // unlike n.View(), this is the restored state
	if _, ok := view.Cluster(); !ok {
		return nil, nil, local.ErrBackupTooOld
	}
	return view, rollback, nil
}
