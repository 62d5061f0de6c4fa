package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/transport"
)

// This file implements the restore of a cluster from a backup, for use when the members' logs are lost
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

// restoreIndexGap is the number of log indexes that a restore skips after the highest known one.
//
// The highest known index can be too low, because the applied index is persisted only once a second.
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
	draft, err := s.draftRestore(backup, options)
	if err != nil {
		return nil, err
	}
	if _, err := s.checkOldClusterStopped(ctx, draft.backup.Machine.State(), noRestoreTerm); err != nil {
		return nil, err
	}
	return s.buildRestorePlan(draft, s.newRestoreStatement(draft, options.Reason))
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
}

// draftRestore compares backup with this node's files, and checks that it can be restored with the given
// options. It does not contact other members.
func (s *StoppedNode) draftRestore(backup *fsm.Backup, options RestoreOptions) (*restoreDraft, error) {
	if err := s.checkSameCluster(backup); err != nil {
		return nil, err
	}

	// Reapply the changes that the restore must not undo. Both apply methods return a modified copy of backup.
	// The nil arguments mean that there is no plan yet, so the signed changes come from this node's own files.
	backup, signedChanges, err := s.applySignedChanges(backup, nil, nil)
	if err != nil {
		return nil, err
	}
	clientPlan, clientWarnings, err := planClientChanges(s.Node, backup.Machine.State(), options.ClientsBack)
	if err != nil {
		return nil, err
	}
	backup, clientChangeNotes := clientPlan.applyClientChanges(backup, s.Node.ID())
	view := backup.Machine.State()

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
		return nil, errors.New("this node is not lost: it restores")
	}
	if err := s.checkMemberChangesDeclared(backup, lost, reinstated); err != nil {
		return nil, err
	}

	progress, err := s.ReadLogProgress()
	if err != nil {
		return nil, err
	}
	// If options.Known is higher, it becomes progress.Index. The phrase names its source in messages.
	progress.raiseIndex(options.Known, "another member knows of")
	if progress.entriesAfter(backup) > 0 && !options.AcceptLoss {
		return nil, fmt.Errorf("the backup is older than what this node knows of: "+
			"it ends at entry %d, made %s, and %s: "+
			"take a newer backup, or go on at a node whose log is whole (nodectl cluster recover), "+
			"or give up what was acknowledged since: --accept-loss",
			backup.Index, formatUnixMilli(backup.Time), progress.describe())
	}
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
func (s *StoppedNode) buildRestorePlan(draft *restoreDraft, statement *fsm.RecoverStatement) (*Plan, error) {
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
			"this node holds a share that cannot be had, and does not count among those: %v", selection.ownShareErr))
	}
	notes = append(notes, deviceNotes...)

	plan, err := newPlan(statement, notes)
	if err != nil {
		return nil, err
	}
	plan.Sharing = encodedSharing
	plan.Devices = encodedDevices
	plan.RemovedClients = draft.clientPlan.RemovedClients
	plan.NarrowedClients = draft.clientPlan.NarrowedClients
	err = plan.setSignedChanges(draft.signedChanges)
	return plan, err
}

// backupAgeNotes returns notes that state when backup was made, and how many log entries its restore
// discards.
func backupAgeNotes(backup *fsm.Backup, progress logProgress) []string {
	notes := []string{fmt.Sprintf("the backup was made %s in incarnation %d and ends at entry %d; %s",
		formatUnixMilli(backup.Time), backup.Incarnation, backup.Index, progress.describe())}
	discarded := progress.entriesAfter(backup)
	if discarded > 0 {
		notes = append(notes, fmt.Sprintf("%s given up, "+
			"and with them every key and every change that was acknowledged after the backup; "+
			"what devices have of it is kept aside",
			words.Count(discarded, "entry of the log is", "entries of the log are")), undoneRevocationsNote)
	}
	if discarded > 0 && progress.incarnation > backup.Incarnation {
		notes = append(notes, fmt.Sprintf("the cluster was recovered or restored since (it is in incarnation %d): "+
			"that count has the numbers that were skipped then", progress.incarnation))
	}
	return notes
}

// tokenAndLoginNotes returns notes that list the unexpired client tokens and logins in view, so that the
// operators can spot any that they have revoked since. now is in Unix milliseconds.
func tokenAndLoginNotes(view *fsm.View, now int64) (notes []string) {
	for client := range view.Clients() {
		switch {
		case client.Auth == fsm.AuthKey || client.Expired(now):
			// The client uses its own key rather than a token or a login, or it no longer works.
		case client.Ends == 0: // it never expires
			notes = append(notes, fmt.Sprintf("%s %s works, with no end", client.Auth, client.Name))
		default:
			notes = append(notes,
				fmt.Sprintf("%s %s works until %s", client.Auth, client.Name, formatUnixMilli(client.Ends)))
		}
	}
	if notes == nil {
		return nil
	}
	slices.Sort(notes)
	return slices.Insert(notes, 0, "the following tokens and logins work afterwards: if one was removed, given an "+
		"earlier end or given other issuer keys since, and this plan does not keep that, repeat it with "+
		"nodectl client remove or client set")
}

// AdditionalRestoreNotes returns this node's own notes on a restore plan, to be shown before the plan is
// carried out. It omits notes that are already in plan.Notes, and does not verify the plan's signatures.
//
// This node may know more than the node that made the plan. The notes point out, in particular, the client
// changes and devices that the plan omits, and the later sharings that may have become current.
//
// If computing the notes fails, the result is nil. Rejecting a bad plan is left to [StoppedNode.Restore].
func (s *StoppedNode) AdditionalRestoreNotes(plan *Plan, backup *fsm.Backup) []string {
	var statement fsm.RecoverStatement
	err := fsm.Signed{Statement: plan.Statement}.DecodeUnverified(&statement)
	if err != nil || statement.Restore == nil {
		return nil
	}
	planned, err := plan.verifiedSharing(statement.Restore)
	if err != nil {
		return nil
	}

	// Apply the plan's changes to a copy of the backup, as Restore would.
	signedChanges, err := plan.signedChanges()
	if err != nil {
		return nil
	}
	if backup, _, err = s.applySignedChanges(backup, signedChanges, &statement); err != nil {
		return nil
	}
	backup, notes := plan.applyClientChanges(backup, statement.Node)
	if backup, err = plan.applyDevices(backup, &statement); err != nil {
		return nil
	}

	// Compare the result with this node's own files.
	view := backup.Machine.State()
	selection, err := selectSharing(s.Node, view, planned)
	if err != nil {
		return nil
	}
	notes = slices.Concat(
		notes,
		revertedClientWarnings(s.Node, view),
		selection.uncertainSharingNotes(view, s.Node.ID()),
		forgottenDeviceWarnings(s.Node, view, &statement),
	)
	return slices.DeleteFunc(notes, func(note string) bool { return slices.Contains(plan.Notes, note) })
}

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
	originalView := backup.Machine.State() // the state in the backup file, without the plan's changes
	backup, statement, err := s.verifyRestorePlan(plan, approvals, backup)
	if err != nil {
		return err
	}
	done, err := s.finishIfAlreadyRestored(plan, statement)
	if done || err != nil {
		return err
	}
	if err := s.checkRestoreIsSafe(ctx, plan, statement, backup); err != nil {
		return err
	}

	// Compute the new state in memory. The signed changes are already in backup, so the client changes and the
	// devices remain to be applied. The Recover command fails unless the result is the state whose digest the
	// operators signed. It modifies backup.Machine, but views that were taken earlier do not change.
	backupView := backup.Machine.State() // still has the members that the restore removes

	backup, _ = plan.applyClientChanges(backup, statement.Node) // the second result is notes, not an error
	if backup, err = plan.applyDevices(backup, statement); err != nil {
		return err
	}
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
	if err := audit.ArchiveDiscardedRecords(s.Node.Files(), originalView, statement.Incarnation); err != nil {
		return err
	}
	if err := s.deleteObsoleteFiles(); err != nil {
		return err
	}
	// Two files prepare the next start. With the recovery record, the node checks that the old cluster has not
	// continued in the meantime. With the signed notice, it fences any lost member that comes back.
	if err := s.writeRecoveryRecord(s.otherKnownMembers(backupView), newView, statement); err != nil {
		return err
	}
	if err := s.prepareFencing(notice{plan.Statement, approvals}); err != nil {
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
	if backup, _, err = s.applySignedChanges(backup, signedChanges, &unverified); err != nil {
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
		return nil, nil, errors.New("the plan is not of this backup")
	}
	if slices.Contains(statement.Lost, s.Node.ID()) {
		return nil, nil, errors.New("this node is lost by the plan, and must not come back")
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
	progress, err := s.ReadLogProgress()
	if err != nil {
		return err
	}
	if err := progress.checkStatement(statement, backup); err != nil {
		return err
	}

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

// checkSameCluster returns an error unless backup belongs to this node's cluster.
func (s *StoppedNode) checkSameCluster(backup *fsm.Backup) error {
	if ownCluster := s.Node.Identity().Cluster; backup.Cluster != ownCluster {
		return fmt.Errorf("the backup is of cluster %s, and this node is of %s", backup.Cluster, ownCluster)
	}
	return nil
}

// checkOperatorsAndNodeKey checks that backup has the right operators, and knows this node.
//
// Each change of the operators or the policy creates a new, numbered operator set, which the previous set
// approves. backup.Sets is that history. It must include the set that this node has pinned, because anyone
// could make up a history. The backup must also have this node as a member, with a node key that the node
// still has.
//
// The caller must have applied the signed changes to backup (see [StoppedNode.applySignedChanges]).
func (s *StoppedNode) checkOperatorsAndNodeKey(backup *fsm.Backup) error {
	n := s.Node
	newest := backup.Sets[len(backup.Sets)-1]
	pinned := s.PinnedOperators.Current()
	switch {
	case pinned.Number > newest.Number:
		return fmt.Errorf("the backup ends at operator set %d, and set %d is in force here: "+
			"the file %q here does not have the signed changes in between, "+
			"and without them those who were removed since would approve again: "+
			"make the plan at another member, or take a backup that was made after the change",
			newest.Number, pinned.Number, SignedChangesFile)
	case !backup.HasSet(pinned):
		return fmt.Errorf("the backup has other operators in set %d than those pinned here: it is made up",
			pinned.Number)
	}

	member, ok := backup.Machine.State().Member(n.ID())
	if !ok {
		return errors.New("this node is no member in the backup: " +
			"restore at those that are, and join it again with an empty data folder" + hints.KeepDataDir)
	}
	// During a rotation of its node key, the node also has a next key, and the state may have either.
	identity := n.Identity()
	hasCurrentKey := member.Fingerprint == identity.Key.Fingerprint
	hasNextKey := identity.NextKey != nil && member.Fingerprint == identity.NextKey.Fingerprint
	if !hasCurrentKey && !hasNextKey {
		return errors.New("this node's key was rotated after the backup was made: " +
			"name it as lost at the others, and join it again with an empty data folder" + hints.KeepDataDir)
	}
	return nil
}

// checkMemberChangesDeclared prevents a restore from silently reinstating a member or a node key, either
// of which may have been given up because it was stolen.
//
// It compares the members in backup with this node's own files. A member that was removed since must be
// listed in lost or in reinstated. A member whose key differs from the backup's must be listed in lost.
func (s *StoppedNode) checkMemberChangesDeclared(backup *fsm.Backup, lost, reinstated []dkek.NodeID) error {
	if removedErr := s.Node.CheckNotRemoved(); removedErr != nil && !slices.Contains(reinstated, s.Node.ID()) {
		return fmt.Errorf("%w: if that was not right, name it: --back %s", removedErr, s.Node.ID())
	}

	stored := s.Members.Directory.StartupList.Load() // the member list from when this node last ran
	if stored == nil || stored.Index <= backup.Index {
		return nil // this node knows of no membership change after the backup
	}
	for _, m := range local.SortedMembers(backup.Machine.State()) {
		if slices.Contains(lost, m.ID) {
			continue
		}
		i := slices.IndexFunc(stored.Members, func(listed members.MemberIdentity) bool { return listed.Node == m.ID })
		switch {
		case i < 0 && !slices.Contains(reinstated, m.ID):
			return fmt.Errorf("%s is a member in the backup and was removed since: "+
				"name it with --lost, or if it shall be a member again with --back", m.Name)
		case i >= 0 && stored.Members[i].Fingerprint != m.Fingerprint:
			return fmt.Errorf("the key of %s was rotated after the backup was made, "+
				"and its former key would count again: "+
				"name it with --lost, and join it again with an empty data folder"+hints.KeepDataDir, m.Name)
		}
	}
	return nil
}

// finishIfAlreadyRestored reports whether this node's log already contains the restore that statement
// describes. If so, it also calls [StoppedNode.finishInterruptedRestore], in case that restore crashed.
//
// It returns an error if the node has reached the statement's incarnation, but its log does not show
// this restore. Restoring would then undo whatever the node has done in that incarnation, such as voting.
func (s *StoppedNode) finishIfAlreadyRestored(plan *Plan, statement *fsm.RecoverStatement) (bool, error) {
	applied, err := s.readAppliedIndex()
	if err != nil {
		return false, err
	}

	if replayed := s.replayIfIncarnationReached(statement.Incarnation); replayed != nil {
		for record := range replayed.state.State().Audit(0) { // all records that the state retains
			atStatement := record.Index == statement.Index && record.Time == statement.Time
			if record.Action == fsm.AuditActionRestore && atStatement {
				err := s.finishInterruptedRestore(replayed.state.State(), plan, statement)
				return true, err
			}
		}
		return false, fmt.Errorf("this node is in incarnation %d already: "+
			"another plan was carried out here, or this one so long ago that nothing shows it",
			replayed.state.Incarnation())
	}

	if applied.Incarnation >= statement.Incarnation {
		return false, fmt.Errorf("this node was in incarnation %d already, and its log is lost again: "+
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
	if err != nil || applied.Incarnation >= statement.Incarnation {
		return err
	}
	return s.writeIndexAndMembers(view, statement)
}

// otherKnownMembers returns the members that this node knew when it last ran, together with the members
// in view, excluding this node. A member whose key or address differs between the two is listed twice.
func (s *StoppedNode) otherKnownMembers(view *fsm.View) []members.MemberIdentity {
	others := s.Members.Directory.OtherMembersAtStart()
	for _, m := range local.SortedMembers(view) {
		identity := members.MemberIdentity{Node: m.ID, Fingerprint: m.Fingerprint, Addr: m.Addr}
		if m.ID != s.Node.ID() && !slices.Contains(others, identity) {
			others = append(others, identity)
		}
	}
	return others
}

// noRestoreTerm is passed to [StoppedNode.checkOldClusterStopped] while a plan is being made. No member can
// have been restored yet, so any running member is an error.
const noRestoreTerm = 0

// checkOldClusterStopped queries the other members, and returns an error if one of them is still running
// the old cluster. It queries those that this node knew when it last ran, and those in view, the backup's state.
//
// The members carry out a plan one by one, so some may already be running the restored cluster. restoreTerm
// is the Raft term at which its log begins, or noRestoreTerm. A member whose log ends in that term or a later
// one is taken to be restored, and is not an error.
//
// restoredMemberRuns reports whether a restored member responded. A member that is only in view does not count
// for this result, because it may have been removed since the backup, and its key stolen.
func (s *StoppedNode) checkOldClusterStopped(
	ctx context.Context, view *fsm.View, restoreTerm uint64,
) (restoredMemberRuns bool, err error) {
	// With an empty state, the transport trusts the members that this node has stored, and not those in view.
	if err := s.startTransport(state.New(s.Node.Identity().Cluster)); err != nil {
		return false, err
	}
	others := s.otherKnownMembers(view)
	errs := make([]error, len(others))
	restored := make([]bool, len(others))
	var wg sync.WaitGroup
	for i, m := range others {
		wg.Go(func() {
			peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr}
			isTrusted := s.Members.Directory.IsMember(peer.Fingerprint)
			query := queryLogEnd
			if !isTrusted {
				query = queryLogEndOfNonMember
			}
			end, err := query(ctx, s.Node, peer)
			isRunning := err == nil || isFromRunningPeer(err)
			isRestored := err == nil && restoreTerm != noRestoreTerm && end.Term >= restoreTerm
			restored[i] = isRestored && isTrusted
			if isRunning && !isRestored {
				errs[i] = fmt.Errorf("%s answers at %s: "+
					"if a majority of the members runs, the cluster lives and needs no restore; "+
					"else stop that node first", local.MemberName(view, m.Node), m.Addr)
			}
		})
	}
	wg.Wait()
	errs = append(errs, ctx.Err()) // if ctx is done, the absence of responses proves nothing
	return slices.Contains(restored, true), errors.Join(errs...)
}

// signedChangeNotes returns notes that describe changes, which must have been applied to backup.
func signedChangeNotes(backup *fsm.Backup, changes *fsm.SignedChanges) []string {
	var notes []string
	if len(changes.Governs) > 0 { // changes of the operators or the policy
		set := backup.Sets[len(backup.Sets)-1]
		names := make([]string, len(set.Operators))
		for i, operator := range set.Operators {
			names[i] = operator.Name
		}
		notes = append(notes, fmt.Sprintf("the operators or the policy were changed after the backup was made: "+
			"the present ones stay in force (set %d: %s; %d must approve)",
			set.Number, strings.Join(names, ", "), set.Approvals))
	}
	if n := len(changes.Rotations); n > 0 { // rotations of node keys
		notes = append(notes, fmt.Sprintf(
			"members' keys were rotated %s after the backup was made: the present keys stay in force",
			words.Count(n, "time")))
	}
	return notes
}

// memberNotes returns notes that state what the restore does to each member, and how many voters must
// be started for it to take effect.
func (s *StoppedNode) memberNotes(backup *fsm.Backup, lost, reinstated []dkek.NodeID) []string {
	var notes []string
	view := backup.Machine.State()
	voters := 0
	for _, m := range local.SortedMembers(view) {
		switch {
		case slices.Contains(lost, m.ID):
			notes = append(notes, m.Name+" is lost, and removed for ever, with its share")
			continue
		case slices.Contains(reinstated, m.ID):
			notes = append(notes, m.Name+" was removed after the backup was made, and is a member again, at "+m.Addr)
		default:
			notes = append(notes, m.Name+" goes on at "+m.Addr)
		}
		if m.Voter {
			voters++
		}
	}
	notes = append(notes, fmt.Sprintf(
		"carry the plan out at each of these, and start them: %d of %d voters have to run", voters/2+1, voters))

	// Add a note for each member that joined after the backup. Such a member is in the list that this node stored
	// when it last ran, but not in the backup. The list must be newer than the backup: a member that is only in
	// an older list was removed before the backup was made.
	if stored := s.Members.Directory.StartupList.Load(); stored != nil && stored.Index > backup.Index {
		for _, m := range stored.Members {
			if _, ok := view.Member(m.Node); !ok {
				notes = append(notes, fmt.Sprintf(
					"the member %s at %s joined after the backup was made, and is none any more: "+
						"let it join again with an empty data folder", m.Node, m.Addr))
			}
		}
	}
	return notes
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
			return nil, fmt.Errorf("%s is named twice", m.Name)
		}
		ids = append(ids, m.ID)
	}
	return ids, nil
}

// formatUnixMilli formats a time in Unix milliseconds according to RFC 3339, in UTC.
func formatUnixMilli(milliseconds int64) string {
	return time.UnixMilli(milliseconds).UTC().Format(time.RFC3339)
}
