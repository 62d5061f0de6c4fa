package recovery

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file composes the notes and the commands with which the plan for a resume names the changes that it undoes.

// addFindings adds to p what the restored state is missing according to this node's own records and to the backups in
// backupDir, which may be "". It also adds the commands that repeat those changes.
func (p *Plan) addFindings(
	ctx context.Context, n *local.Node, operators *approval.PinnedOperators, backupDir string,
	restored *fsm.View, statement *fsm.RecoverStatement, selection *sharingSelection,
) {
	state := missing.StateOf("the restored state", restored)
	state.Lost, state.Restore = statement.Lost, true
	if selection.newer != nil {
		state.KCV = selection.newerKCV
	}
	// If the pinned rules cannot be read, the rules that the nodes would reinstate are merely reported too.
	if rules, err := approval.LoadPinnedRules(operators); err == nil {
		state.ReinstatesRule = func(key string) bool { return rules.IsRuleMissing(restored, key) }
	}

	previous := ifLater(n.View(), restored)
	clients, clientNotes := clientChangesSince(n, restored)
	devices, deviceNotes := missingDevices(n, restored, statement)
	evidence := missing.Evidence{Node: missing.NodeRecords{
		PreviousState: previous, RemovedClients: clients.Removed, ClientRows: clients.Rows, Devices: devices,
	}}
	if backupDir != "" {
		evidence.BackupDirs = []string{backupDir}
	}
	p.Notes = slices.Concat(p.Notes, clientNotes, deviceNotes)
	if previous == nil && statement.Restore.Loses > 0 {
		p.Notes = append(p.Notes, "this node no longer has its previous state, so it knows of later changes to keys "+
			"only from backups. Any other key that was disabled, deleted, restricted or rotated since will be usable "+
			"as before: repeat those changes, especially after a theft")
	}

	isOutdated := func(d missing.Difference) bool { return d.Kind == missing.Outdated } // a resume cannot use a backup
	report := slices.DeleteFunc(missing.Find(ctx, state, evidence), isOutdated)
	for _, text := range report.Texts() {
		p.Notes = append(p.Notes, "WARNING: "+text)
	}
	p.Commands = report.Commands()
}

// ifLater returns previous if it is from a later position in the cluster's history than view, and otherwise nil.
func ifLater(previous, view *fsm.View) *fsm.View {
	isLaterInSameLog := previous.Incarnation() == view.Incarnation() && previous.Index() > view.Index()
	if isLaterInSameLog || previous.Incarnation() > view.Incarnation() {
		return previous
	}
	return nil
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
		"If so, repeat that change with nodectl client remove or client set")
}
