package recovery

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An adoption is a state with which a plan continues the cluster, and the evidence against which it is checked.
type adoption struct {
	name      string // refers to the state in messages
	view      *fsm.View
	statement *fsm.RecoverStatement

	selection  *sharingSelection // the sharing that will be current; nil if it is always that of view
	previous   *fsm.View         // the last state of this node, or nil if that is unknown or is not later than view
	backupDirs []string
}

// findMissing compares a.view with the backups and with this node's own records. notes describes the records that
// cannot be read.
func (a adoption) findMissing(
	ctx context.Context, n *local.Node, operators *approval.PinnedOperators,
) (report missing.Report, notes []string) {
	state := missing.StateOf(a.name, a.view)
	state.Lost = a.statement.Lost
	evidence := missing.Evidence{BackupDirs: a.backupDirs}
	if a.statement.Restore == nil {
		return missing.Find(ctx, state, evidence), nil // a recovery keeps this node's own state
	}

	state.Restore = true
	if a.selection.newer != nil {
		state.KCV = a.selection.newerKCV
	}
	// If the pinned rules cannot be read, the rules that the nodes would reinstate are merely reported too.
	if rules, err := approval.LoadPinnedRules(operators); err == nil {
		state.ReinstatesRule = func(key string) bool { return rules.IsRuleMissing(a.view, key) }
	}
	clients := clientChangesSince(n, a.view)
	devices, deviceNotes := forgottenDevices(n, a.view, a.statement)
	evidence.Node = missing.NodeRecords{
		PreviousState: a.previous, RemovedClients: clients.removed, ClientRows: clients.newerRows, Devices: devices,
	}
	notes = slices.Concat(clients.warnings, deviceNotes)
	if a.previous == nil && a.statement.Restore.Loses > 0 {
		notes = append(notes, "this node no longer has its previous state, so it knows of later changes to keys only "+
			"from backups. Any other key that was disabled, deleted, restricted or rotated since will be usable as "+
			"before: repeat those changes, especially after a theft")
	}
	return missing.Find(ctx, state, evidence), notes
}

// addFindings adds to p the differences that a.findMissing reports, and the commands that repeat them.
func (p *Plan) addFindings(ctx context.Context, a adoption, n *local.Node, operators *approval.PinnedOperators) {
	report, notes := a.findMissing(ctx, n, operators)
	if terms := a.statement.Restore; terms == nil || terms.Backup == (dkek.Hash{}) {
		// Only a restore could use a newer backup instead.
		report = slices.DeleteFunc(report, func(d missing.Difference) bool { return d.Kind == missing.Outdated })
	}
	p.Notes = append(p.Notes, p.newNotes(notes, report)...)
	p.Commands = report.Commands()
}

// newNotes returns notes and a warning for each difference in report, except for those that p already has.
func (p *Plan) newNotes(notes []string, report missing.Report) []string {
	for _, text := range report.Texts() {
		notes = append(notes, "WARNING: "+text)
	}
	return slices.DeleteFunc(notes, func(note string) bool { return slices.Contains(p.Notes, note) })
}

// ifLater returns previous if it is from a later position in the cluster's history than view, and otherwise nil.
func ifLater(previous, view *fsm.View) *fsm.View {
	isLaterInSameLog := previous.Incarnation() == view.Incarnation() && previous.Index() > view.Index()
	if isLaterInSameLog || previous.Incarnation() > view.Incarnation() {
		return previous
	}
	return nil
}

// backupDirs returns the node's own directory of backups and the given ones, omitting those that are not set.
func (s *StoppedNode) backupDirs(others ...string) []string {
	return slices.DeleteFunc(append(others, s.BackupDir), func(dir string) bool { return dir == "" })
}

// restoreAdoption returns the adoption for a restore of view, which must include all changes that the plan carries.
func (s *StoppedNode) restoreAdoption(
	view *fsm.View, statement *fsm.RecoverStatement, selection *sharingSelection, backupDirs []string,
) adoption {
	return adoption{name: "the backup", view: view, statement: statement, selection: selection,
		previous: s.replayIfLater(view), backupDirs: backupDirs}
}

// replayIfLater returns the state in this node's log if that is later than view, and otherwise nil.
//
// A restore is the last resort for a log that is lost or has an entry that stops every node. No failure of the replay
// may prevent it, not even a panic.
func (s *StoppedNode) replayIfLater(view *fsm.View) *fsm.View {
	defer func() {
		if reason := recover(); reason != nil {
			s.Node.Logger().Warn("cannot replay this node's log; continuing without it", "reason", reason)
		}
	}()
	replayed, err := s.replayLog()
	if err != nil {
		return nil
	}
	return ifLater(replayed.state.State(), view)
}

// withLaterOperators returns a copy of backup with the changes of the operators and the policy that only the later
// backups in dirs have. It adds those changes to applied.
func (s *StoppedNode) withLaterOperators(
	ctx context.Context, backup *fsm.Backup, applied *fsm.SignedChanges, dirs []string,
) *fsm.Backup {
	later := &fsm.SignedChanges{Governs: missing.LaterOperatorChanges(ctx, backup.Machine.State(), dirs)}
	updated, _, err := backup.WithSignedChanges(later, s.Node.ID())
	if err != nil {
		return backup // changes that do not apply must not block the repair, and missing.Find reports them
	}
	applied.Governs = append(applied.Governs, later.Governs...)
	return updated
}
