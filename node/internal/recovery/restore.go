package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
)

// This file carries out the restore of a cluster from a backup, for use when the members' logs are lost
// or unusable.
//
// All members are stopped. One of them makes a [Plan], the operators sign its statement, and each remaining
// member then carries out that same plan, which replaces its Raft log with a snapshot of the backup's state.
//
// Besides the statement, a plan has notes: unsigned sentences that tell the operators about the consequences.
//
// A backup is older than the cluster that it replaces, so restoring it as it is could reinstate removed
// operators, members or clients. Each node records such changes in files outside its log (see
// [ChangeRecorder]). The planning node puts the changes that it knows of into the plan, and each member
// compares the plan with its own files. A plan carries these changes from after the backup:
//
//   - Signed changes: changes of the operators or the policy, and rotations of node keys. They have
//     signatures of their own, so any node can verify them.
//   - Client changes: clients that were removed, or restricted ("narrowed").
//   - Devices that the restored cluster would otherwise forget, such as one that has received the DKEK.
//   - The current sharing, if there was a reshare or a rekey.
//
// The first three are applied to a copy of the backup. The statement has the digest of the resulting state,
// and the hash of the sharing, so the operators' signatures cover all four.

// Restore carries out a plan from [StoppedNode.PlanRestore], given the signatures of enough operators.
// It replaces this node's log with one that begins with the backup's state. The old log is preserved
// next to the new one. The caller must not use backup afterwards.
//
// Every remaining member must carry out the same plan, and then be started. The restore takes effect
// once a majority of the voters has done so.
//
// Restore can normally be repeated on the same node, for example after a crash. It recognises the earlier
// restore by its audit record, so a repetition fails once the state has evicted that record. It also fails if
// the node has learnt of changes that the plan does not have, such as new operators or a removed member.
func (s *StoppedNode) Restore(ctx context.Context, plan *Plan, approvals []fsm.Approval, backup *fsm.Backup) error {
	if err := s.restore(ctx, plan, approvals, backup); err != nil {
		return fmt.Errorf("node: restore: %w", err)
	}
	return nil
}

// restore implements Restore.
func (s *StoppedNode) restore(ctx context.Context, plan *Plan, approvals []fsm.Approval, backup *fsm.Backup) error {
	if err := s.checkSameCluster(backup); err != nil {
		return err
	}
	backupFileView := backup.Machine.State() // without any of the plan's changes
	backup, statement, err := s.verifyRestorePlan(plan, approvals, backup)
	if err != nil {
		return err
	}
	alreadyRestored, err := s.finishIfAlreadyRestored(plan, statement)
	if err != nil {
		return err
	}
	if alreadyRestored {
		return nil
	}
	if err := s.checkRestoreIsSafe(ctx, plan, statement, backup); err != nil {
		return err
	}

	// Compute the new state in memory. The signed changes are already in backup, so the client changes and the
	// devices remain to be applied. The Recover command fails unless the result is the state whose digest the
	// operators signed. It modifies backup.Machine, but views that were taken earlier do not change.
	viewWithLostMembers := backup.Machine.State()
	backup, _ = plan.applyClientChanges(backup, statement.Node) // the second result is notes, not an error
	backup, err = plan.applyDevices(backup, statement)
	if err != nil {
		return err
	}
	approved := backup.Machine.State()
	command := &fsm.Recover{Statement: plan.Statement, Approvals: approvals, Sharing: plan.Sharing}
	if err := s.applyRecoverCommand(backup.Machine, statement, command); err != nil {
		return err
	}
	newView := backup.Machine.State()

	// Update the node's files. This must precede replaceLog: once the log is replaced, a call that is repeated
	// after a crash runs only finishInterruptedRestore.
	//
	// The restored cluster reuses the numbers of the audit records that came after the backup, so the files
	// with those records are moved out of the way.
	if err := audit.ArchiveDiscardedRecords(s.Node.Files(), backupFileView, statement.Incarnation); err != nil {
		return err
	}
	if err := s.deleteObsoleteFiles(); err != nil {
		return err
	}
	// Two files prepare the next start. With the recovery record, the node checks that the old cluster has not
	// continued in the meantime. With the signed notice, it fences any lost member that comes back.
	if err := s.writeRecoveryRecord(s.otherKnownMembers(viewWithLostMembers), newView, statement); err != nil {
		return err
	}
	if err := s.prepareFencing(notice{plan.Statement, approvals}, approved); err != nil {
		return err
	}

	// The node's record of the clients, which a future restore needs, is updated in two steps. The plan's
	// removals come first, because after a crash the node may be started with the new log but without the plan.
	// The restored clients are recorded only when it is certain that the old log does not stay in place.
	recordPlannedRemovals(s.Node, plan)
	if err := s.replaceLog(newView, statement); err != nil {
		return err
	}
	recordRestoredClients(s.Node, newView, plan)
	return nil
}

// verifyRestorePlan verifies that the operators have signed plan, that it is a plan for backup, and that
// it accounts for the membership changes which this node knows of. It returns a copy of backup with the
// plan's signed changes applied, and the verified statement.
func (s *StoppedNode) verifyRestorePlan(
	plan *Plan, approvals []fsm.Approval, backup *fsm.Backup,
) (*fsm.Backup, *fsm.RecoverStatement, error) {
	// The plan is signed by the current operators, who may have been appointed after the backup was
	// made. The plan's operator changes must therefore be applied before its signatures can be verified.
	// Each of those changes has signatures of its own, which applySignedChanges verifies.
	var unverified fsm.RecoverStatement
	if err := (fsm.Signed{Statement: plan.Statement}).DecodeUnverified(&unverified); err != nil {
		return nil, nil, err
	}
	signedChanges, err := plan.signedChanges()
	if err != nil {
		return nil, nil, err
	}
	backup, err = s.applySignedChanges(backup, signedChanges, unverified.Node)
	if err != nil {
		return nil, nil, err
	}
	if err := s.checkOperatorsAndNodeKey(backup); err != nil {
		return nil, nil, err
	}
	operators := backup.Sets[len(backup.Sets)-1] // the newest operator set
	statement, err := fsm.VerifyRecoverStatement(operators, plan.Statement, approvals)
	if err != nil {
		return nil, nil, err
	}

	terms := statement.Restore
	if terms == nil || terms.Backup != backup.Hash {
		return nil, nil, errors.New("the plan was not created for this backup: " +
			"specify the backup that the plan was created for, or create a new plan")
	}
	if slices.Contains(statement.Lost, s.Node.ID()) {
		return nil, nil, errors.New("the plan declares this node lost, so it must not be restored or started")
	}
	if err := s.checkMemberChangesDeclared(backup, statement.Lost, terms.Back); err != nil {
		return nil, nil, err
	}
	return backup, statement, nil
}

// checkRestoreIsSafe compares a verified plan with what this node knows about the log, the shares and the
// clients, and checks that the old cluster has stopped. backup must have the plan's signed changes applied.
func (s *StoppedNode) checkRestoreIsSafe(
	ctx context.Context, plan *Plan, statement *fsm.RecoverStatement, backup *fsm.Backup,
) error {
	// The restore must not discard more log entries than the operators have accepted.
	progress, err := s.ReadLogProgress()
	if err != nil {
		return err
	}
	if err := progress.checkStatement(statement, backup); err != nil {
		return err
	}

	// The sharing that the plan makes current must be consistent with this node's shares.
	view := backup.Machine.State()
	planned, err := plan.verifiedSharing(statement.Restore)
	if err != nil {
		return err
	}
	selection, err := selectSharing(s.Node, view, planned)
	if err != nil {
		return err
	}
	if err := selection.checkTerms(statement.Restore); err != nil {
		return err
	}

	restoredMemberRuns, err := s.checkOldClusterStopped(ctx, view, statement.Term)
	if err != nil {
		return err
	}
	// An old plan leaves the operators too little time to cancel pending key deletions. But if another member
	// is already running with this restore, it is too late to refuse the plan, and this node may join it.
	if !restoredMemberRuns {
		if err := checkDeletionWaitLeft(s.Node, statement); err != nil {
			return err
		}
	}

	// A change that the plan presents as a restriction of a client can also grant access, for example by
	// replacing the keys of a JWT issuer. Accept such a change only if this node has recorded it too.
	return plan.checkWidenedClients(s.Node, backup, statement.Node)
}

// deleteObsoleteFiles deletes two files that a restore invalidates: the record that this node was
// removed, and the log indexes that the other members had reached. It must be called before the log is
// replaced, so that a crash cannot leave a node that has the new log but still counts as removed.
func (s *StoppedNode) deleteObsoleteFiles() error {
	removalErr := s.Node.Files().Remove(local.RemovedFile)
	indexesErr := s.Node.Files().Remove(members.PeerIndexesFile)
	return errors.Join(removalErr, indexesErr)
}

// finishIfAlreadyRestored reports whether this node's log already contains the restore that statement
// describes. If so, it also calls [StoppedNode.finishInterruptedRestore], in case that restore crashed.
//
// It returns an error if the node has reached the statement's incarnation, but its log does not show
// this restore. Restoring would then undo whatever the node has done in that incarnation, such as voting.
func (s *StoppedNode) finishIfAlreadyRestored(plan *Plan, statement *fsm.RecoverStatement) (bool, error) {
	// The applied index file records how far this node has applied its log, and survives the loss of that log.
	applied, err := s.readAppliedIndex()
	if err != nil {
		return false, err
	}

	// A restore leaves an audit record with its statement's index and time.
	if replayed := s.replayIfIncarnationReached(statement.Incarnation); replayed != nil {
		for record := range replayed.state.State().Audit(0) { // all records that the state retains
			atStatement := record.Index == statement.Index && record.Time == statement.Time
			if record.Action == fsm.AuditActionRestore && atStatement {
				err := s.finishInterruptedRestore(replayed.state.State(), plan, statement)
				return true, err
			}
		}
		return false, fmt.Errorf("this node has already been recovered or restored (incarnation %d), "+
			"either with another plan, or with this plan too long ago to verify: "+
			"if another restore is needed, create a new plan",
			replayed.state.Incarnation())
	}

	if applied.Incarnation >= statement.Incarnation {
		return false, fmt.Errorf("this node has already been recovered or restored (incarnation %d), "+
			"and has lost its Raft log again: "+
			hints.Rejoin, applied.Incarnation)
	}
	return false, nil
}

// finishInterruptedRestore performs the two steps that remain if a restore crashed after the new log was
// in place. It records the restored clients, and writes the applied index file and the member list.
//
// The restore may also have completed, and the node may have run and updated those files since. A step is
// therefore skipped if its file already has the new incarnation.
func (s *StoppedNode) finishInterruptedRestore(view *fsm.View, plan *Plan, statement *fsm.RecoverStatement) error {
	if known, _ := readKnownClients(s.Node); known.Incarnation < statement.Incarnation {
		recordRestoredClients(s.Node, view, plan)
	}

	applied, err := s.readAppliedIndex()
	if err != nil {
		return err
	}
	if applied.Incarnation < statement.Incarnation {
		return s.writeIndexAndMembers(view, statement)
	}
	return nil
}
