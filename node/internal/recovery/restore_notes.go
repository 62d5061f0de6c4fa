package recovery

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file composes the notes of a restore [Plan]: unsigned messages that describe the consequences of the
// restore to the operators. The part of the plan that the operators sign is its statement.
//
// A plan also carries changes from after the backup that the restore must not undo. Some concern the clients, the
// devices and the sharing. The others are called the signed changes ([fsm.SignedChanges]): changes of the
// operators or the policy, and rotations of node keys.

// backupAgeNotes returns notes that state when backup was made, and how many log entries its restore
// discards. progress is how far this node knows the cluster's log to have advanced.
func backupAgeNotes(backup *fsm.Backup, progress logProgress) []string {
	notes := []string{fmt.Sprintf("the backup was made at %s (incarnation %d) and ends at log entry %d; %s",
		formatUnixMilli(backup.Time), backup.Incarnation, backup.Index, progress.describe())}
	discarded := progress.entriesAfter(backup)
	if discarded > 0 {
		notes = append(notes, fmt.Sprintf("%s will be lost, "+
			"including every key and every change that was acknowledged after the backup; "+
			"any such keys that remain in devices will be quarantined",
			words.Count(discarded, "log entry", "log entries")))
	}
	if discarded > 0 && progress.incarnation > backup.Incarnation {
		notes = append(notes, fmt.Sprintf("the cluster was recovered or restored after the backup (it is in "+
			"incarnation %d), so the count of lost entries includes entry numbers that were skipped",
			progress.incarnation))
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
			notes = append(notes, fmt.Sprintf("%s %s is valid, and never expires", client.Auth, client.Name))
		default:
			notes = append(notes,
				fmt.Sprintf("%s %s is valid until %s", client.Auth, client.Name, formatUnixMilli(client.Ends)))
		}
	}
	if notes == nil {
		return nil
	}
	slices.Sort(notes)
	return slices.Insert(notes, 0, "the following tokens and logins will be valid afterwards. "+
		"Check whether you removed or changed any of them (validity, issuer keys) after the backup. "+
		"If this plan does not keep that change, repeat it with nodectl client remove or client set")
}

// AdditionalRestoreNotes returns this node's own notes on a restore plan, to be shown before the plan is
// carried out. It omits notes that are already in plan.Notes, and does not verify the plan's signatures.
//
// This node may know more than the node that made the plan. The notes point out, in particular, the later
// changes that the plan undoes without naming them, and the later sharings that may have become current.
//
// If computing the notes fails, the result is nil. Rejecting a bad plan is left to [StoppedNode.Restore].
func (s *StoppedNode) AdditionalRestoreNotes(plan *Plan, backup *fsm.Backup) []string {
	var statement fsm.RecoverStatement
	err := fsm.Signed{Statement: plan.Statement}.DecodeUnverified(&statement)
	if err != nil || statement.Restore == nil {
		return nil
	}
	// planned is the sharing that the plan specifies in place of the backup's, or nil if it specifies none.
	planned, err := plan.verifiedSharing(statement.Restore)
	if err != nil {
		return nil
	}

	// Apply the plan's changes to a copy of the backup, as Restore would. statement.Node made the plan.
	signedChanges, err := plan.signedChanges()
	if err != nil {
		return nil
	}
	backup, err = s.applySignedChanges(backup, signedChanges, statement.Node)
	if err != nil {
		return nil
	}
	backup, notes := plan.applyClientChanges(backup, statement.Node)
	backup, err = plan.applyDevices(backup, &statement)
	if err != nil {
		return nil
	}

	// Compare the result with what this node's own files and backups record.
	view := backup.Machine.State()
	selection, err := selectSharing(s.Node, view, planned)
	if err != nil {
		return nil
	}
	adopted := s.restoreAdoption(view, &statement, selection, s.backupDirs())
	report, recordNotes := adopted.findMissing(context.Background(), s.Node, s.PinnedOperators)
	isInPlan := func(command string) bool { return slices.Contains(plan.Commands, command) }
	report = slices.DeleteFunc(report, func(d missing.Difference) bool {
		return slices.ContainsFunc(d.Commands, isInPlan)
	})
	notes = slices.Concat(notes, recordNotes, selection.uncertainSharingNotes(view, s.Node.ID()))
	return append(plan.newNotes(notes, report), missing.CommandLines(report.Commands())...)
}

// signedChangeNotes returns notes that describe changes, which must have been applied to backup.
func signedChangeNotes(backup *fsm.Backup, changes *fsm.SignedChanges) []string {
	var notes []string
	if len(changes.Governs) > 0 { // changes of the operators or the policy
		set := backup.Sets[len(backup.Sets)-1] // the operator set after the last of those changes
		notes = append(notes,
			"the operators or the policy were changed after the backup was made: "+describeKeptOperators(set))
	}
	if n := len(changes.Rotations); n > 0 { // rotations of node keys
		notes = append(notes, fmt.Sprintf(
			"node keys were rotated %s after the backup was made: the current keys will be kept",
			words.Count(n, "time")))
	}
	return notes
}

// describeKeptOperators returns a clause for a note, which states that the plan carries set over.
func describeKeptOperators(set fsm.OperatorSet) string {
	names := make([]string, len(set.Operators))
	for i, operator := range set.Operators {
		names[i] = operator.Name
	}
	return fmt.Sprintf("the current ones will be kept (set %d: %s; %d must approve)",
		set.Number, strings.Join(names, ", "), set.Approvals)
}

// memberNotes returns notes that state what the restore does to each member, and how many voters must
// be started for it to take effect. lost lists the backup's members that the restore removes. reinstated lists
// those that were removed after the backup was made, and that the restore brings back.
func (s *StoppedNode) memberNotes(backup *fsm.Backup, lost, reinstated []dkek.NodeID) []string {
	var notes []string
	view := backup.Machine.State()
	voters := 0
	for _, m := range local.SortedMembers(view) {
		switch {
		case slices.Contains(lost, m.ID):
			notes = append(notes, m.Name+" is lost, and will be removed permanently, with its share")
			continue
		case slices.Contains(reinstated, m.ID):
			notes = append(notes, m.Name+" was removed after the backup, and will be a member again, at "+m.Addr)
		default:
			notes = append(notes, m.Name+" remains a member, at "+m.Addr)
		}
		if m.Voter {
			voters++
		}
	}
	notes = append(notes, fmt.Sprintf(
		"apply the plan on each remaining member, and start them: %d of %d voters must be running", voters/2+1, voters))

	// Add a note for each member that joined after the backup. Such a member is in the list that this node stored
	// when it last ran, but not in the backup. The list must be newer than the backup: a member that is only in
	// an older list was removed before the backup was made.
	if stored := s.Members.Directory.StartupList.Load(); stored != nil && stored.Index > backup.Index {
		for _, m := range stored.Members {
			if _, ok := view.Member(m.Node); !ok {
				notes = append(notes, fmt.Sprintf(
					"the member %s at %s joined after the backup was made, and will no longer be a member: "+
						"join it again with an empty data directory", m.Node, m.Addr))
			}
		}
	}
	return notes
}

// formatUnixMilli formats a time in Unix milliseconds according to RFC 3339, in UTC.
func formatUnixMilli(milliseconds int64) string {
	return time.UnixMilli(milliseconds).UTC().Format(time.RFC3339)
}
