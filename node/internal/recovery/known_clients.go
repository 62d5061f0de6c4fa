package recovery

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// knownClientsFile is the name of the file that holds a [knownClients], as JSON.
//
// The file is neither sealed nor signed. If a tampered copy leads to a plan that gives a client more
// access than it has in the backup, each other member refuses that plan unless its own copy confirms the
// change (see [Plan.checkWidenedClients]).
const knownClientsFile = "known-clients"

// maxRemovedClients is the length to which [knownClients.updatedFrom] trims [knownClients.Removed]. The
// oldest entries are dropped first.
const maxRemovedClients = 10 * fsm.MaxClients

// knownClients is a node's own record of the cluster's clients. It is stored outside the log, so that
// when an older backup is restored, the node can tell which clients were removed or restricted since.
//
// If the record and the backup are of the same incarnation, their log indexes show which is later, and the
// two can be compared directly.
//
// A record of a later incarnation is harder to use. Suppose that the cluster was restored to Monday's backup,
// and is now being restored to Wednesday's. A client that was added on Tuesday is absent from the record,
// although nobody removed it. A client that was changed on Tuesday has older settings in the record than in
// the backup. Removed and [knownClientRow.ChangedIndex] distinguish real later changes from such differences.
//
// A client's row is its entry in the replicated state, which includes its permissions. Clients are identified
// by their fingerprints, in hexadecimal.
type knownClients struct {
	// Incarnation and Index identify the state from which the record was last updated.
	Incarnation uint64 `json:"incarnation"`
	Index       uint64 `json:"index"`

	Present []string `json:"present"` // the clients in that state, sorted
	Removed []string `json:"removed"` // the clients whose removal this node knows of, oldest first

	// Logins maps each login to the hash of its last known settings, which specify the JWTs that it accepts.
	// The hash reveals a change even if Rows has no usable entry.
	Logins map[string]string `json:"logins,omitempty"`

	// Rows maps each client to its last known row. Release 0.5.0 drops this field when it writes the file.
	Rows map[string]knownClientRow `json:"rows,omitempty"`
}

// A knownClientRow is the last known row of a client in the replicated state.
type knownClientRow struct {
	Row []byte `json:"row"` // encoded by [fsm.Client.Encode]

	// ChangedIndex is the log index at which this node saw the client change to Row. If the node did not
	// observe the change, it is an earlier index, such as the one at which the client was added. Either way,
	// a backup with a lower index cannot have a newer row for this client.
	ChangedIndex uint64 `json:"changed"`
}

// updatedRow returns the new entry in k.Rows for client, which is a client in view.
func (k *knownClients) updatedRow(view *fsm.View, client *fsm.Client) knownClientRow {
	last, ok := k.Rows[client.Fingerprint.String()]

	// Unless more is known, the row is assumed to date from when the client was added.
	row := knownClientRow{Row: client.Encode(), ChangedIndex: client.Index}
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
func (k *knownClients) newerRow(view *fsm.View, client *fsm.Client) []byte {
	row := k.Rows[client.Fingerprint.String()]
	if k.newerThan(view) && (k.Incarnation == view.Incarnation() || row.ChangedIndex > view.Index()) {
		return row.Row
	}
	return nil
}

// newerThan reports whether k was updated from a later state than view.
func (k *knownClients) newerThan(view *fsm.View) bool {
	return k.Incarnation > view.Incarnation() || (k.Incarnation == view.Incarnation() && k.Index > view.Index())
}

// isPresent reports whether k.Present contains fingerprint.
func (k *knownClients) isPresent(fingerprint string) bool {
	_, found := slices.BinarySearch(k.Present, fingerprint)
	return found
}

// updatedFrom returns a new record that combines k with the later state view. It does not modify k.
//
// Only changes within one incarnation affect the list of removed clients. A client that disappears because
// of a restore does not count as removed, since restoring a newer backup should bring it back. Likewise, a
// client that reappears because of a restore remains on the list.
func (k *knownClients) updatedFrom(view *fsm.View) *knownClients {
	next := &knownClients{Incarnation: view.Incarnation(), Index: view.Index(), Logins: map[string]string{}}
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
func (k *knownClients) removedSince(view *fsm.View) (removed []*fsm.Client) {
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

// readKnownClients reads [knownClientsFile]. If the file is missing or unreadable, it returns an empty
// record together with the error.
func readKnownClients(n *local.Node) (*knownClients, error) {
	var known knownClients
	content, err := n.Files().Read(knownClientsFile)
	if err != nil {
		return &knownClients{}, fmt.Errorf("the file %q cannot be read: %w", knownClientsFile, err)
	}
	if err := json.Unmarshal(content, &known); err != nil {
		return &knownClients{}, fmt.Errorf("the file %q cannot be read: %w", knownClientsFile, err)
	}
	return &known, nil
}

// write stores k in [knownClientsFile].
func (k *knownClients) write(n *local.Node) error {
	content, err := json.Marshal(k)
	if err != nil {
		return err
	}
	return n.Files().Write(knownClientsFile, content)
}

// trackClients starts a goroutine that keeps [knownClientsFile] up to date until the node closes.
//
// The file is rewritten even if the clients appear unchanged. A client may have been added and removed
// between two updates, and a backup from that interval would contain it. Its removal can be detected only
// if the record has a later index than that backup.
func trackClients(n *local.Node, membership *local.Membership) {
	known, err := readKnownClients(n)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.Logger().Warn("cannot read the saved list of clients (used when restoring a backup); recreating it. "+
			"After any restore, check nodectl client list for clients that you had removed",
			"reason", err)
	}

	changed := membership.State.Watch(fsm.TableClients, fsm.TableCluster)
	n.Go(func(ctx context.Context) {
		var retry <-chan time.Time // nil unless the last write failed
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-retry:
			}
			view := n.View()
			if view.Incarnation() == 0 || known.newerThan(view) {
				continue // the state is empty or older than the record, as while the log is being replayed
			}

			alreadyFailing := retry != nil
			retry = nil
			known = known.updatedFrom(view)
			if err := known.write(n); err != nil {
				retry = time.After(recordRetryInterval)
				if !alreadyFailing { // log only the first of a series of failures
					n.Logger().Error("failed to save the list of clients (used when restoring a backup), will retry",
						"reason", err)
				}
			}
		}
	})
}

// addRemoved appends to k.Removed those of fingerprints that it does not have yet.
func (k *knownClients) addRemoved(fingerprints []string) {
	for _, fingerprint := range fingerprints {
		if !slices.Contains(k.Removed, fingerprint) {
			k.Removed = append(k.Removed, fingerprint)
		}
	}
}

// recordPlannedRemovals adds the removals in plan to [knownClientsFile]. A restore calls this function before
// replacing the log. If the restore crashed just after that replacement, the node could be started with the
// new log, but would no longer have the plan from which to record the removals. The rest of the record is
// left unchanged, since the restore may also fail and leave the old log in place.
//
// It does nothing if the file is missing or unreadable. A failed write is only logged, because it must not
// make the restore fail.
func recordPlannedRemovals(n *local.Node, plan *Plan) {
	known, err := readKnownClients(n)
	if err != nil {
		// If the restore fails and a new plan is made, that plan must still warn that the record is unreadable.
		return
	}
	known.addRemoved(plan.RemovedClients)
	if err := known.write(n); err != nil {
		n.Logger().Warn("failed to save the list of clients; a later restore may bring back removed clients, "+
			"so check nodectl client list after any restore",
			"reason", err)
	}
}

// recordRestoredClients updates [knownClientsFile] after a restore, with the restored state view and the
// removals in plan. A failure is only logged, because it must not make the restore fail.
func recordRestoredClients(n *local.Node, view *fsm.View, plan *Plan) {
	known, _ := readKnownClients(n) // if the file is unreadable, start with an empty record
	known.addRemoved(plan.RemovedClients)
	known = known.updatedFrom(view)

	// By signing the plan, the operators have reinstated any removed client that is present in view.
	known.Removed = slices.DeleteFunc(known.Removed, known.isPresent)
	if err := known.write(n); err != nil {
		n.Logger().Warn("failed to save the list of clients; a later restore may bring back removed clients, "+
			"so check nodectl client list after any restore",
			"reason", err)
	}
}
