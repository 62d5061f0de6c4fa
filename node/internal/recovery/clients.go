package recovery

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// removedClients returns the clients of a state that this node knows to be removed, or a note that it cannot tell.
// Further notes warn of the logins that were changed since.
func removedClients(n *local.Node, view *fsm.View) (removed []*fsm.Client, notes []string) {
	known, err := readClients(n)
	if err != nil && view.Count(fsm.TableClients) > 0 {
		notes = []string{fmt.Sprintf("WARNING: this node cannot tell which clients were removed since, "+
			"so check nodectl client list afterwards: %v", err)}
	}
	for c := range view.Clients() {
		last := known.Logins[c.Fingerprint.String()]
		if last != "" && known.laterThan(view) && last != c.Login.Fingerprint().String() {
			notes = append(notes, fmt.Sprintf("WARNING: login %s was changed since, and gets its former issuer's keys "+
				"and session length back. To change it again afterwards: nodectl client set %[1]s, with the flags of that change", c.Name))
		}
	}
	return known.removedSince(view), notes
}

// carryRemovals returns Plan.RemovedClients and notes. back has the names of the clients that are exempt.
func carryRemovals(n *local.Node, view *fsm.View, back []string) (fingerprints, notes []string, err error) {
	for _, name := range back {
		if !slices.ContainsFunc(slices.Collect(view.Clients()), func(c *fsm.Client) bool { return c.Name == name }) {
			return nil, nil, fmt.Errorf("the backup has no client %.64q", name)
		}
	}
	removed, notes := removedClients(n, view)
	for _, c := range removed {
		if slices.Contains(back, c.Name) {
			notes = append(notes, revivedNote(c))
		} else {
			fingerprints, notes = append(fingerprints, c.Fingerprint.String()), append(notes, staysRemovedNote(c))
		}
	}
	if fingerprints != nil {
		notes = append(notes, "to undo the removal of a client, make the plan with --client-back NAME; "+
			"release 0.4.0 and earlier ones refuse a plan that keeps clients removed: carry it out with this build")
	}
	return fingerprints, notes, nil
}

func staysRemovedNote(c *fsm.Client) string {
	return fmt.Sprintf("client %s was removed after the backup, and stays removed", c.Name)
}

func revivedNote(c *fsm.Client) string {
	return fmt.Sprintf("WARNING: client %s was removed, and comes back with this plan. "+
		"To remove it again afterwards: nodectl client remove %[1]s", c.Name)
}

// withoutClients returns a backup without the clients of Plan.RemovedClients, and a note for each.
func withoutClients(b *fsm.Backup, fingerprints []string, by dkek.NodeID) (_ *fsm.Backup, notes []string) {
	var removed []dkek.Fingerprint
	for c := range b.Machine.State().Clients() {
		if slices.Contains(fingerprints, c.Fingerprint.String()) {
			removed, notes = append(removed, c.Fingerprint), append(notes, staysRemovedNote(c))
		}
	}
	return b.WithoutClients(removed, by), notes
}

// revivedClients warns of the removed clients that come back if the cluster goes on with a state.
func revivedClients(n *local.Node, view *fsm.View) []string {
	removed, notes := removedClients(n, view)
	for _, c := range removed {
		notes = append(notes, revivedNote(c))
	}
	return notes
}
