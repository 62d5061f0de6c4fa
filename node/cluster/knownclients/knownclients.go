// Package knownclients defines the record of the cluster's clients that each node stores outside its log. A restore
// uses it to find the clients that were removed or restricted after the state with which it continues. Start with
// [Record.ChangesSince]. Its API may change in any release.
package knownclients

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// maxRemovedClients is the length to which [Record.UpdatedFrom] trims [Record.Removed]. The
// oldest entries are dropped first.
const maxRemovedClients = 10 * fsm.MaxClients

// A Record is a node's own record of the cluster's clients. It is stored outside the log, so that
// when an older backup is restored, the node can tell which clients were removed or restricted since.
//
// If the record and the backup are of the same incarnation, their log indexes show which is later, and the
// two can be compared directly.
//
// A record of a later incarnation is harder to use. Suppose that the cluster was restored to Monday's backup,
// and is now being restored to Wednesday's. A client that was added on Tuesday is absent from the record,
// although nobody removed it. A client that was changed on Tuesday has older settings in the record than in
// the backup. Removed and [Row.ChangedIndex] distinguish real later changes from such differences.
//
// A client's row is its entry in the replicated state, which includes its permissions. Clients are identified
// by their fingerprints, in hexadecimal.
type Record struct {
	// Incarnation and Index identify the state from which the record was last updated.
	Incarnation uint64 `json:"incarnation"`
	Index       uint64 `json:"index"`

	Present []string `json:"present"` // the clients in that state, sorted
	Removed []string `json:"removed"` // the clients whose removal this node knows of, oldest first

	// Logins maps each login to the hash of its last known settings, which specify the JWTs that it accepts.
	// The hash reveals a change even if Rows has no usable entry.
	Logins map[string]string `json:"logins,omitempty"`

	// Rows maps each client to its last known row. Release 0.5.0 drops this field when it writes the file.
	Rows map[string]Row `json:"rows,omitempty"`
}

// A Row is the last known row of a client in the replicated state.
type Row struct {
	Row []byte `json:"row"` // encoded by [fsm.Client.Encode]

	// ChangedIndex is the log index at which this node saw the client change to Row. If the node did not
	// observe the change, it is an earlier index, such as the one at which the client was added. Either way,
	// a backup with a lower index cannot have a newer row for this client.
	ChangedIndex uint64 `json:"changed"`
}

// updatedRow returns the new entry in k.Rows for client, which is a client in view.
func (k *Record) updatedRow(view *fsm.View, client *fsm.Client) Row {
	last, ok := k.Rows[client.Fingerprint.String()]

	// Unless more is known, the row is assumed to date from when the client was added.
	row := Row{Row: client.Encode(), ChangedIndex: client.Index}
	switch {
	case !ok:
		// This node sees the client for the first time.
	case bytes.Equal(last.Row, row.Row):
		return last
	case k.Incarnation == view.Incarnation():
		// A command has changed the client since k was last updated.
		row.ChangedIndex = view.Index()
	case view.NarrowedClients([][]byte{last.Row}) == nil:
		// A restore has changed the row, but has preserved the last change. NarrowedClients lists the clients
		// that the given rows would restrict, so nil means that last.Row adds no restriction.
		row.ChangedIndex = last.ChangedIndex
	default:
		// A restore has undone the last change, so the age of the row is unknown.
	}
	return row
}

// newerRow returns the recorded row of client if it is known to be at least as recent as the one in view.
// Otherwise it returns nil.
//
// A row from a later incarnation is not necessarily more recent. A restore may have taken it from an older
// backup than view, and it may contain JWT issuer keys that were replaced because they were stolen.
func (k *Record) newerRow(view *fsm.View, client *fsm.Client) []byte {
	row := k.Rows[client.Fingerprint.String()]
	if k.NewerThan(view) && (k.Incarnation == view.Incarnation() || row.ChangedIndex > view.Index()) {
		return row.Row
	}
	return nil
}

// NewerThan reports whether k was updated from a later state than view.
func (k *Record) NewerThan(view *fsm.View) bool {
	return k.Incarnation > view.Incarnation() || (k.Incarnation == view.Incarnation() && k.Index > view.Index())
}

// isPresent reports whether k.Present contains fingerprint.
func (k *Record) isPresent(fingerprint string) bool {
	_, found := slices.BinarySearch(k.Present, fingerprint)
	return found
}

// UpdatedFrom returns a new record that combines k with the later state view. It does not modify k.
//
// A client that disappears because of a restore does not count as removed unless view records its removal, since
// restoring a newer backup should bring it back. A client that reappears because of a restore remains on the list.
func (k *Record) UpdatedFrom(view *fsm.View) *Record {
	next := &Record{Incarnation: view.Incarnation(), Index: view.Index(), Logins: map[string]string{}}
	maps.Copy(next.Logins, k.Logins)
	next.Rows = maps.Collect(maps.All(k.Rows))
	for client := range view.Clients() {
		next.Rows[client.Fingerprint.String()] = k.updatedRow(view, client)
		next.Present = append(next.Present, client.Fingerprint.String())
		if client.Login != nil {
			next.Logins[client.Fingerprint.String()] = client.Login.Fingerprint().String()
		}
	}
	slices.Sort(next.Present)

	removed := slices.Clone(k.Removed)
	if k.Incarnation == next.Incarnation {
		// Drop from the list each client whose presence has changed. If it has appeared, it was added again
		// and no longer counts as removed. If it has disappeared, it is appended below, and would otherwise
		// be listed twice.
		removed = slices.DeleteFunc(removed, func(fingerprint string) bool {
			return k.isPresent(fingerprint) != next.isPresent(fingerprint)
		})
		newlyRemoved := slices.DeleteFunc(slices.Clone(k.Present), next.isPresent)
		removed = append(removed, newlyRemoved...)
	} else {
		// The restored state may have removals that this node has missed.
		for _, client := range view.RemovedClients() {
			if fingerprint := client.Fingerprint.String(); !slices.Contains(removed, fingerprint) {
				removed = append(removed, fingerprint)
			}
		}
	}
	for _, fingerprint := range removed {
		if !next.isPresent(fingerprint) {
			delete(next.Logins, fingerprint)
			delete(next.Rows, fingerprint)
		}
	}
	next.Removed = removed[max(0, len(removed)-maxRemovedClients):]
	return next
}

// removedSince returns the clients in view that were removed later. k must be newer than view.
//
// If k and view have the same incarnation, a client's absence from k.Present proves its removal, even if
// this node was down or ran an older release at the time. Otherwise the client must also be in k.Removed.
func (k *Record) removedSince(view *fsm.View) (removed []*fsm.Client) {
	for client := range view.Clients() {
		fingerprint := client.Fingerprint.String()
		if k.isPresent(fingerprint) {
			continue
		}
		if k.Incarnation == view.Incarnation() || slices.Contains(k.Removed, fingerprint) {
			removed = append(removed, client)
		}
	}
	return removed
}

// Changes describes how the clients have changed since a given state, according to a [Record].
type Changes struct {
	Removed []*fsm.Client // the state's clients that were removed later
	Rows    [][]byte      // the last known rows of the state's clients, encoded; some may be unchanged

	// AddedAndRemoved lists the removed clients that the state knows neither as clients nor as removed ones.
	AddedAndRemoved []dkek.Fingerprint

	// Warnings describe the changes that the record reveals, but cannot reproduce.
	Warnings []string
}

// ChangesSince compares view with k. The result is empty unless k is newer than view.
func (k *Record) ChangesSince(view *fsm.View) (changes Changes) {
	if !k.NewerThan(view) {
		return changes
	}
	changes.Removed = k.removedSince(view)

	inState := map[string]bool{} // fingerprints that view has, whether as current or as removed clients
	for _, client := range view.RemovedClients() {
		inState[client.Fingerprint.String()] = true
	}
	for client := range view.Clients() {
		inState[client.Fingerprint.String()] = true
		if row := k.newerRow(view, client); row != nil {
			changes.Rows = append(changes.Rows, row)
			continue
		}
		// The record has no usable row, for example because an older release wrote it. For a login, the record
		// also has a hash of the settings. That is enough to detect a change, but not to reapply it.
		lastLoginHash := k.Logins[client.Fingerprint.String()]
		if client.Login != nil && lastLoginHash != "" && lastLoginHash != client.Login.Fingerprint().String() {
			changes.Warnings = append(changes.Warnings, fmt.Sprintf("login %s was changed after the backup, "+
				"and will revert to its previous issuer keys and session length. %s", client.Name,
				hints.For(cause.LoginReverted, client.Name)))
		}
	}
	for _, fingerprint := range k.Removed {
		if raw, _ := hex.DecodeString(fingerprint); len(raw) == len(dkek.Fingerprint{}) && !inState[fingerprint] {
			changes.AddedAndRemoved = append(changes.AddedAndRemoved, dkek.Fingerprint(raw))
		}
	}
	return changes
}
