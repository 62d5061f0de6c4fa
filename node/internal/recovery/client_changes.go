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

// clientChanges are the changes to the clients of a state that this node has seen since.
type clientChanges struct {
	removed   []*fsm.Client
	newerRows [][]byte // the newer rows of the other clients
	// addedAndRemoved has the fingerprints of removed clients of which the state has no record.
	addedAndRemoved []string
	warnings        []string // about what this node cannot tell or cannot keep
}

func clientChangesSince(n *local.Node, view *fsm.View) (changes clientChanges) {
	known, err := readKnownClients(n)
	if err != nil && view.Count(fsm.TableClients) > 0 {
		changes.warnings = []string{fmt.Sprintf("WARNING: this node cannot tell which clients were removed since, "+
			"so check nodectl client list afterwards: %v", err)}
	}
	if !known.newerThan(view) {
		return changes
	}
	changes.removed = known.removedSince(view)
	recorded := map[string]bool{}
	for _, c := range view.RemovedClients() {
		recorded[c.Fingerprint.String()] = true
	}
	for c := range view.Clients() {
		recorded[c.Fingerprint.String()] = true
		lastLogin := known.Logins[c.Fingerprint.String()]
		if row := known.newerRow(view, c); row != nil {
			changes.newerRows = append(changes.newerRows, row)
		} else if lastLogin != "" && lastLogin != c.Login.Fingerprint().String() {
			changes.warnings = append(changes.warnings, fmt.Sprintf("WARNING: login %s was changed since, and gets "+
				"its former issuer keys and session length back. To change it again afterwards: "+
				"nodectl client set %[1]s, with the flags of that change", c.Name))
		}
	}
	changes.addedAndRemoved = slices.DeleteFunc(known.Removed, func(f string) bool { return recorded[f] })
	return changes
}

// planClientChanges returns a plan that has only RemovedClients and NarrowedClients, with warnings and hints about them.
// back has the names of the clients that are restored as they are in the backup.
func planClientChanges(n *local.Node, view *fsm.View, back []string) (plan *Plan, notes []string, err error) {
	for _, name := range back {
		if !slices.ContainsFunc(slices.Collect(view.Clients()), func(c *fsm.Client) bool { return c.Name == name }) {
			return nil, nil, fmt.Errorf("the backup has no client %.64q", name)
		}
	}
	changes := clientChangesSince(n, view)
	plan, notes = &Plan{}, changes.warnings
	for _, c := range changes.removed {
		if slices.Contains(back, c.Name) {
			notes = append(notes, revivedClientWarning(c))
		} else {
			plan.RemovedClients = append(plan.RemovedClients, c.Fingerprint.String())
		}
	}
	if plan.RemovedClients != nil {
		notes = append(notes, "to undo the removal of a client, make the plan with --client-back NAME; "+
			"release 0.4.0 and earlier ones refuse a plan that keeps clients removed: carry it out with this build")
	}
	plan.RemovedClients = append(plan.RemovedClients, changes.addedAndRemoved...)
	for _, c := range view.NarrowedClients(changes.newerRows) {
		if slices.Contains(back, c.Name) {
			notes = append(notes, widenedClientWarning(c))
		} else {
			plan.NarrowedClients = append(plan.NarrowedClients, c.Later)
		}
	}
	if plan.NarrowedClients != nil {
		notes = append(notes, "to restore a changed client as it is in the backup, make the plan with --client-back "+
			"NAME; release 0.5.0 and earlier ones refuse a plan that keeps such a change: carry it out with this build")
	}
	return plan, notes, nil
}

func revivedClientWarning(c *fsm.Client) string {
	return fmt.Sprintf("WARNING: client %s was removed, and comes back with this plan. "+
		"To remove it again afterwards: nodectl client remove %[1]s", c.Name)
}

func widenedClientWarning(c fsm.NarrowedClient) string {
	return fmt.Sprintf("WARNING: client %s was changed, and gets its previous permissions or issuer keys back with "+
		"this plan. Repeat this change afterwards with nodectl client set, limit or remove: %s", c.Name, c.Change)
}

// applyClientRemovals returns a backup without the plan's RemovedClients, and a note for each. by is the node that made the
// plan.
func (p *Plan) applyClientRemovals(b *fsm.Backup, by dkek.NodeID) (_ *fsm.Backup, notes []string) {
	var removed []dkek.Fingerprint
	for _, text := range slices.Sorted(slices.Values(p.RemovedClients)) { // the order of the table of clients
		raw, _ := hex.DecodeString(text)
		if len(raw) != len(dkek.Fingerprint{}) {
			continue
		}
		removed = append(removed, dkek.Fingerprint(raw))
		if c, ok := b.Machine.State().Client(dkek.Fingerprint(raw)); ok {
			notes = append(notes, fmt.Sprintf("client %s was removed after the backup, and stays removed", c.Name))
		}
	}
	return b.WithoutClients(removed, by), notes
}

// applyClientChanges returns a backup with the plan's RemovedClients and NarrowedClients applied, and a note for each client
// that changes. by is the node that made the plan.
func (p *Plan) applyClientChanges(b *fsm.Backup, by dkek.NodeID) (*fsm.Backup, []string) {
	b, notes := p.applyClientRemovals(b, by)
	b, narrowed := b.WithNarrowedClients(p.NarrowedClients, by)
	for _, c := range narrowed {
		notes = append(notes, fmt.Sprintf("client %s was changed after the backup, and does not get its previous "+
			"permissions or issuer keys back: %s", c.Name, c.Change))
	}
	return b, notes
}

// checkWidenedClients refuses a plan that gives a client issuer keys or limits which are neither within those of the
// backup nor recorded by this node. The signers see only unverified notes about the plan's rows, so without this check
// the node that made the plan could add an issuer key of its own.
func (p *Plan) checkWidenedClients(n *local.Node, b *fsm.Backup, by dkek.NodeID) error {
	recorded := clientChangesSince(n, b.Machine.State()).newerRows
	b, _ = p.applyClientRemovals(b, by)
	for _, c := range b.Machine.State().NarrowedClients(p.NarrowedClients) {
		if c.Widens && !slices.ContainsFunc(recorded, func(row []byte) bool { return bytes.Equal(row, c.Later) }) {
			return fmt.Errorf("the plan gives client %s issuer keys or limits that this node has not recorded (%s). "+
				"If the operators made that change, copy the file %s from the data directory of the node that made "+
				"the plan to this node's. Otherwise make a new plan at another node",
				c.Name, c.Change, knownClientsFile)
		}
	}
	return nil
}

// revertedClientWarnings warns of the removed clients, permissions and issuer keys that come back if the cluster continues
// with a state.
func revertedClientWarnings(n *local.Node, view *fsm.View) []string {
	changes := clientChangesSince(n, view)
	notes := changes.warnings
	for _, c := range changes.removed {
		notes = append(notes, revivedClientWarning(c))
	}
	for _, c := range view.NarrowedClients(changes.newerRows) {
		notes = append(notes, widenedClientWarning(c))
	}
	return notes
}
