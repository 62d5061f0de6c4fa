package recovery

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A backup still contains the clients that were removed after it was made, and the permissions and JWT
// issuer keys that were revoked since. This file prevents a restore from bringing them back.
//
// A client's row is its entry in the replicated state. Each node records the latest rows outside its log
// (see [knownClients]). The node that makes a restore plan compares that record with the backup, and lists
// the differences in the plan. Each member then removes or narrows those clients in the backup. To narrow a
// client is to reduce its access to what both the backup and its later row allow. A login also gets the
// issuer keys of its later row, since those in the backup may have been replaced after a theft.
//
// Narrowing can thus also widen access, since the login accepts JWTs that the backup's row would reject.
// [Plan.checkWidenedClients] guards against that. The notes that the functions below return are unsigned
// messages for the operators who review the plan.

// clientChanges describes how the clients have changed since a given state, as far as this node knows.
type clientChanges struct {
	removed   []*fsm.Client // the state's clients that were removed later
	newerRows [][]byte      // the last known rows of the state's clients, encoded; some may be unchanged

	// addedAndRemoved lists the fingerprints of removed clients that the state knows neither as clients
	// nor as removed ones. Typically they were both added and removed later.
	addedAndRemoved []string

	// warnings are notes on the changes that this node cannot detect or cannot preserve.
	warnings []string
}

// clientChangesSince compares view with this node's record of the clients. If the record is unreadable or
// is not newer than view, the result contains no changes.
func clientChangesSince(n *local.Node, view *fsm.View) (changes clientChanges) {
	known, err := readKnownClients(n) // on error, known is empty and so is not newer than view
	if err != nil && view.Count(fsm.TableClients) > 0 {
		changes.warnings = []string{fmt.Sprintf("WARNING: this node cannot tell which clients were removed after the "+
			"backup, so check nodectl client list afterwards: %v", err)}
	}
	if !known.newerThan(view) {
		return changes
	}
	changes.removed = known.removedSince(view)

	inState := map[string]bool{} // fingerprints that view has, whether as current or as removed clients
	for _, client := range view.RemovedClients() {
		inState[client.Fingerprint.String()] = true
	}
	for client := range view.Clients() {
		inState[client.Fingerprint.String()] = true
		if row := known.newerRow(view, client); row != nil {
			changes.newerRows = append(changes.newerRows, row)
			continue
		}
		// The record has no usable row, for example because an older release wrote it. For a login, the record
		// also has a hash of the settings. That is enough to detect a change, but not to reapply it.
		lastLoginHash := known.Logins[client.Fingerprint.String()]
		if lastLoginHash != "" && lastLoginHash != client.Login.Fingerprint().String() {
			changes.warnings = append(changes.warnings, fmt.Sprintf("WARNING: login %s was changed after the backup, "+
				"and will revert to its previous issuer keys and session length. To repeat the change afterwards, "+
				"run nodectl client set %[1]s with the same flags as before", client.Name))
		}
	}
	changes.addedAndRemoved = slices.DeleteFunc(known.Removed, func(fingerprint string) bool {
		return inState[fingerprint]
	})
	return changes
}

// planClientChanges determines which clients to remove or narrow when the cluster is restored to view.
// It returns a partial plan, in which only RemovedClients and NarrowedClients are set. notes has warnings
// and hints for the operators. reinstated names the clients that the operator wants back as they are in
// view (--client-back), despite a later removal or change.
func planClientChanges(n *local.Node, view *fsm.View, reinstated []string) (plan *Plan, notes []string, err error) {
	for _, name := range reinstated {
		if !slices.ContainsFunc(slices.Collect(view.Clients()), func(c *fsm.Client) bool { return c.Name == name }) {
			return nil, nil, fmt.Errorf("the backup has no client %.64q: check the name passed to --client-back", name)
		}
	}
	changes := clientChangesSince(n, view)
	plan = &Plan{}
	notes = changes.warnings

	for _, client := range changes.removed {
		if !slices.Contains(reinstated, client.Name) {
			plan.RemovedClients = append(plan.RemovedClients, client.Fingerprint.String())
		}
	}
	if plan.RemovedClients != nil {
		notes = append(notes, "to undo the removal of a client, create the plan with --client-back NAME")
	}
	// These clients are not in the backup, but the restored state should remember their removal too.
	plan.RemovedClients = append(plan.RemovedClients, changes.addedAndRemoved...)

	// NarrowedClients returns the clients that the rows would change. It does not modify view.
	for _, narrowed := range view.NarrowedClients(changes.newerRows) {
		if !slices.Contains(reinstated, narrowed.Name) {
			plan.NarrowedClients = append(plan.NarrowedClients, narrowed.Later) // Later is the newer row
		}
	}
	if plan.NarrowedClients != nil {
		notes = append(notes, "to restore a changed client as it is in the backup, "+
			"create the plan with --client-back NAME")
	}
	return plan, notes, nil
}

// applyClientRemovals returns a copy of backup without the clients in p.RemovedClients, and a note for
// each client that it removed. It skips malformed fingerprints. The audit records attribute the removals
// to planner, the node that made the plan.
func (p *Plan) applyClientRemovals(backup *fsm.Backup, planner dkek.NodeID) (_ *fsm.Backup, notes []string) {
	// The order of the removals affects the digest of the state, which the operators sign. The clients are
	// therefore removed in the order of their fingerprints, which is also that of the table of clients.
	var removed []dkek.Fingerprint
	for _, hexFingerprint := range slices.Sorted(slices.Values(p.RemovedClients)) {
		raw, _ := hex.DecodeString(hexFingerprint)
		if len(raw) != len(dkek.Fingerprint{}) {
			continue
		}
		removed = append(removed, dkek.Fingerprint(raw))
		if client, ok := backup.Machine.State().Client(dkek.Fingerprint(raw)); ok {
			notes = append(notes, fmt.Sprintf("client %s was removed after the backup, and stays removed", client.Name))
		}
	}
	return backup.WithoutClients(removed, planner), notes
}

// applyClientChanges returns a copy of backup with p.RemovedClients and p.NarrowedClients applied, and a
// note for each client that it changed. planner is the node that made the plan.
func (p *Plan) applyClientChanges(backup *fsm.Backup, planner dkek.NodeID) (*fsm.Backup, []string) {
	backup, notes := p.applyClientRemovals(backup, planner)
	backup, narrowed := backup.WithNarrowedClients(p.NarrowedClients, planner)
	for _, client := range narrowed {
		notes = append(notes, fmt.Sprintf("client %s was changed after the backup, and does not get its previous "+
			"permissions or issuer keys back: %s", client.Name, client.Change))
	}
	return backup, notes
}

// checkWidenedClients returns an error if a row in p.NarrowedClients could give a client more access than
// it has in backup, unless this node has recorded the same row itself.
//
// Despite its name, narrowing can increase access. The later row may replace issuer keys, or may drop or
// loosen a usage limit. The operators who sign a plan cannot check its rows, since they see only
// unauthenticated notes about them. Without this check, the node that made the plan could therefore install
// an issuer key of its own.
func (p *Plan) checkWidenedClients(n *local.Node, backup *fsm.Backup, planner dkek.NodeID) error {
	recordedRows := clientChangesSince(n, backup.Machine.State()).newerRows
	backup, _ = p.applyClientRemovals(backup, planner) // removals come first, as in applyClientChanges
	for _, client := range backup.Machine.State().NarrowedClients(p.NarrowedClients) {
		// client.Later is the plan's row for this client.
		isClientRow := func(row []byte) bool { return bytes.Equal(row, client.Later) }
		if client.Widens && !slices.ContainsFunc(recordedRows, isClientRow) {
			return fmt.Errorf("the plan gives client %s issuer keys or limits that this node has not recorded (%s). "+
				"If the operators made that change, copy the file %s from the data directory of the node that "+
				"created the plan to this node's. Otherwise create a new plan on another node",
				client.Name, client.Change, knownClientsFile)
		}
	}
	return nil
}
