package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file makes the [Plan] for restoring a cluster from a backup. The plan's statement specifies the new log,
// and is the part that the operators sign. Its notes are unsigned messages that describe the consequences.
//
// Restoring a backup as it is could reinstate removed operators or clients. Each node therefore records such
// changes in files outside its log, and the plan reapplies them to the backup. Changes of the operators, the
// policy and the node keys are called signed changes, because they have signatures of their own.

// restoreIndexGap is the number of log indexes that a restore skips after the highest known one.
//
// The highest known index can be too low, because a node persists its last applied index only once a second.
// Without a gap, a member that kept its old log could have entries beyond the start of the new log. It would
// then conclude that the restored members had lost entries because their disks were rolled back. The gap is
// far larger than the number of entries that a log gains in a second.
const restoreIndexGap = 1 << 16

// RestoreOptions are the options of [StoppedNode.PlanRestore].
type RestoreOptions struct {
	// Lost lists the members in the backup, by name or ID, that are permanently lost.
	Lost []string

	// Back lists the members to reinstate, by name or ID. They are in the backup, but were removed since.
	Back []string

	// Reason is an explanation for the audit record.
	Reason string

	// AcceptLoss permits the restore even if log entries after the backup are known to have existed.
	// Those entries are discarded.
	AcceptLoss bool

	// Known is 0 at the first attempt. Another member may then refuse the plan, because it knows of more log
	// entries than the plan admits to discarding. Its error states the highest index that it knows of. To make
	// a plan that this member accepts, set Known to that index.
	Known uint64

	// ClientsBack names the clients to reinstate as they are in the backup, even if they were removed
	// or restricted since.
	ClientsBack []string

	// BackupDir is a directory of other backups with which to compare the restored one, or "".
	BackupDir string
}

// PlanRestore returns an unsigned plan for making backup the cluster's state. It does not modify the
// log. The main requirements are:
//
//   - The backup belongs to this cluster, and has this node as a member.
//   - The backup has this node's pinned operators and its current node key. If they have changed since,
//     it is enough that this node has recorded the signed changes that lead to them.
//   - options.Lost or options.Back names each member of the backup that is known to have been removed since.
//   - This node's shares are consistent with the sharing that will be current after the restore.
//   - No other member responds, since a running cluster needs no restore.
//   - options.AcceptLoss is set if this node knows of log entries after the backup.
//
// Another member may know of even more entries, and refuse the plan; see [RestoreOptions.Known].
func (s *StoppedNode) PlanRestore(ctx context.Context, backup *fsm.Backup, options RestoreOptions) (*Plan, error) {
	plan, err := s.planRestore(ctx, backup, options)
	if err != nil {
		return nil, fmt.Errorf("node: restore: %w", err)
	}
	return plan, nil
}

// planRestore implements PlanRestore.
func (s *StoppedNode) planRestore(ctx context.Context, backup *fsm.Backup, options RestoreOptions) (*Plan, error) {
	draft, err := s.draftRestore(ctx, backup, options)
	if err != nil {
		return nil, err
	}
	if _, err := s.checkOldClusterStopped(ctx, draft.backup.Machine.State(), noRestoreTerm); err != nil {
		return nil, err
	}
	return s.buildRestorePlan(ctx, draft, s.newRestoreStatement(draft, options.Reason))
}

// A restoreDraft holds the findings from which a restore plan is built.
type restoreDraft struct {
	backup        *fsm.Backup        // a copy of the backup, with signedChanges and clientPlan applied
	signedChanges *fsm.SignedChanges // later changes of the operators, the policy and the node keys
	clientPlan    *Plan              // a partial plan that lists the clients to remove or restrict
	clientNotes   []string           // notes on the clients

	lost, reinstated []dkek.NodeID     // the members named in [RestoreOptions.Lost] and [RestoreOptions.Back]
	progress         logProgress       // how far the old log had advanced
	selection        *sharingSelection // the sharing that will be current
	backupDirs       []string          // directories of backups that serve as evidence
}

// draftRestore compares backup with this node's files, and checks that it can be restored with the given
// options. It does not contact other members.
func (s *StoppedNode) draftRestore(
	ctx context.Context, backup *fsm.Backup, options RestoreOptions,
) (*restoreDraft, error) {
	if err := s.checkSameCluster(backup); err != nil {
		return nil, err
	}

	// Reapply the changes that the restore must not undo. WithSignedChanges and applyClientChanges each return
	// a modified copy of backup.
	recorded := s.recordedSignedChanges()
	backup, signedChanges, err := backup.WithSignedChanges(recorded, s.Node.ID())
	if err != nil {
		return nil, err
	}
	backupDirs := s.backupDirs(options.BackupDir)
	backup = s.withLaterOperators(ctx, backup, signedChanges, backupDirs)
	clientPlan, clientWarnings, err := planClientChanges(s.Node, backup.Machine.State(), options.ClientsBack)
	if err != nil {
		return nil, err
	}
	backup, clientChangeNotes := clientPlan.applyClientChanges(backup, s.Node.ID())
	view := backup.Machine.State()

	// Check the operators and the members.
	if err := s.checkOperatorsAndNodeKey(backup); err != nil {
		return nil, err
	}
	lost, err := resolveMemberIDs(view, options.Lost)
	if err != nil {
		return nil, err
	}
	reinstated, err := resolveMemberIDs(view, options.Back)
	if err != nil {
		return nil, err
	}
	if slices.Contains(lost, s.Node.ID()) {
		return nil, errors.New("--lost cannot include this node, which is performing the restore: " +
			"create the plan on a node that will remain a member")
	}
	if err := s.checkMemberChangesDeclared(backup, lost, reinstated); err != nil {
		return nil, err
	}

	// Determine how many log entries the restore discards.
	progress, err := s.ReadLogProgress()
	if err != nil {
		return nil, err
	}
	// If options.Known is higher, it becomes progress.Index. The phrase names its source in messages.
	progress.raiseIndex(options.Known, "another member has reached")
	if progress.entriesAfter(backup) > 0 && !options.AcceptLoss {
		return nil, fmt.Errorf("the backup is older than the cluster's last known state: "+
			"it ends at log entry %d (made at %s), but %s: "+
			"use a newer backup. If a node's Raft log is intact, run nodectl cluster recover there instead. "+
			"As a last resort, pass --accept-loss to lose all keys and changes made after the backup",
			backup.Index, formatUnixMilli(backup.Time), progress.describe())
	}

	// Select the sharing that will be current: the backup's, or a later one that is proven to this node.
	selection, err := selectSharing(s.Node, view, nil /* no plan yet */)
	if err != nil {
		return nil, err
	}

	return &restoreDraft{
		backup:        backup,
		signedChanges: signedChanges,
		clientPlan:    clientPlan,
		clientNotes:   slices.Concat(clientChangeNotes, clientWarnings),
		lost:          lost,
		reinstated:    reinstated,
		progress:      progress,
		selection:     selection,
		backupDirs:    backupDirs,
	}, nil
}

// newRestoreStatement returns the initial statement for draft, which buildRestorePlan completes.
func (s *StoppedNode) newRestoreStatement(draft *restoreDraft, reason string) *fsm.RecoverStatement {
	backup, progress := draft.backup, draft.progress
	now := s.Node.Now().UnixMilli()

	// The new Raft term must exceed that of every old log, including the logs that this node cannot read.
	// Otherwise a member that kept its old log could win an election and undo the restore. The time in
	// milliseconds serves as a term that no cluster reaches through elections.
	term := max(progress.term, uint64(max(now, 0))) + 1

	return &fsm.RecoverStatement{
		Cluster:     backup.Cluster,
		Incarnation: max(backup.Incarnation, progress.incarnation) + 1,
		Node:        s.Node.ID(),
		Lost:        draft.lost,
		Reason:      reason,
		State:       backup.Machine.State().Digest(),
		Index:       max(backup.Index, progress.Index) + restoreIndexGap,
		Term:        term,
		Time:        now,
		Restore: &fsm.RestoreTerms{
			Backup: backup.Hash,
			Loses:  progress.entriesAfter(backup),
			Epoch:  draft.selection.highestEpoch,
			Back:   draft.reinstated,
		},
	}
}

// buildRestorePlan completes statement, and returns the plan that contains it.
func (s *StoppedNode) buildRestorePlan(
	ctx context.Context, draft *restoreDraft, statement *fsm.RecoverStatement,
) (*Plan, error) {
	backup, selection := draft.backup, draft.selection
	view := backup.Machine.State()

	// Each of these three steps may modify statement, and returns notes on what it found:
	//
	//   - restartDeletionWaits postpones pending key deletions, which a discarded entry may have cancelled.
	//   - addToTerms records the selected sharing, if it is later than the backup's.
	//   - planMissingDevices finds the devices that the restore would forget, and updates the state's digest.
	waitNotes := restartDeletionWaits(view, statement)
	encodedSharing, sharingNotes, err := selection.addToTerms(statement.Restore, view, draft.lost, "after the backup")
	if err != nil {
		return nil, err
	}
	encodedDevices, deviceNotes, err := planMissingDevices(s.Node, backup, statement)
	if err != nil {
		return nil, err
	}

	notes := slices.Concat(
		backupAgeNotes(backup, draft.progress),
		draft.clientNotes,
		tokenAndLoginNotes(view, statement.Time),
		waitNotes,
		destroyedVersionNotes(view, draft.progress.incarnation > backup.Incarnation),
		s.memberNotes(backup, draft.lost, draft.reinstated),
		signedChangeNotes(backup, draft.signedChanges),
		sharingNotes,
	)
	notes = append(notes, remainingHoldersNote(view, selection.currentPlan, draft.lost))
	notes = append(notes, selection.uncertainSharingNotes(view, s.Node.ID())...)
	if selection.ownShareErr != nil {
		notes = append(notes, fmt.Sprintf(
			"this node's DKEK share is missing or unreadable, so do not count this node as a holder: %v",
			selection.ownShareErr))
	}
	notes = append(notes, deviceNotes...)

	plan, err := newPlan(statement, notes)
	if err != nil {
		return nil, err
	}
	plan.Sharing = encodedSharing
	plan.Devices = encodedDevices
	approved, err := plan.applyDevices(backup, statement)
	if err != nil {
		return nil, err
	}
	plan.Proof = approved.Machine.State().ProveCluster()
	plan.RemovedClients = draft.clientPlan.RemovedClients
	plan.NarrowedClients = draft.clientPlan.NarrowedClients

	adopted := s.restoreAdoption(approved.Machine.State(), statement, selection, draft.backupDirs)
	plan.addFindings(ctx, adopted, s.Node, s.PinnedOperators)
	err = plan.setSignedChanges(draft.signedChanges)
	return plan, err
}

// resolveMemberIDs returns the IDs of the members in view that have the given names or hexadecimal IDs.
// It fails if a member is unknown or is named twice.
func resolveMemberIDs(view *fsm.View, names []string) ([]dkek.NodeID, error) {
	var ids []dkek.NodeID
	for _, name := range names {
		m, err := local.FindMemberExact(view, name)
		if err != nil {
			return nil, err
		}
		if slices.Contains(ids, m.ID) {
			return nil, fmt.Errorf("member %s is specified twice in --lost or --back", m.Name)
		}
		ids = append(ids, m.ID)
	}
	return ids, nil
}
