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

// knownClientsFile has a knownClients. It is neither sealed nor signed. One node's file can only take clients and
// permissions out of a plan: each member compares anything else with its own file (see checkWidenedClients).
const knownClientsFile = "known-clients"

// maxRemovedClients is how many removals are noted for the backups of earlier incarnations.
const maxRemovedClients = 10 * fsm.MaxClients

// knownClients is what a node notes outside its log, so that a restore brings back no removed client and no
// revoked permission.
type knownClients struct {
	Incarnation uint64   `json:"incarnation"` // of the newest state that was noted
	Index       uint64   `json:"index"`
	Present     []string `json:"present"` // the fingerprints of its clients, ascending
	Removed     []string `json:"removed"` // those that were seen to be removed, the oldest first
	// Logins has the hash of each login's binding, by the client's fingerprint.
	Logins map[string]string `json:"logins,omitempty"`
	// Rows has the last row of each client, by its fingerprint. Release 0.5.0 drops it when it writes the file.
	Rows map[string]knownClientRow `json:"rows,omitempty"`
}

// knownClientRow is the last known row of a client.
type knownClientRow struct {
	Row []byte `json:"row"` // from fsm.Client.Encode
	// ChangedIndex is a log index before which no state has a newer row. It may be lower than that of the last change.
	ChangedIndex uint64 `json:"changed"`
}

// updatedRow returns what is known of a client once a later state was seen.
func (k *knownClients) updatedRow(v *fsm.View, c *fsm.Client) knownClientRow {
	last, ok := k.Rows[c.Fingerprint.String()]
	row := knownClientRow{Row: c.Encode(), ChangedIndex: c.Index}
	switch {
	case !ok:
	case bytes.Equal(last.Row, row.Row):
		return last
	case k.Incarnation == v.Incarnation():
		row.ChangedIndex = v.Index()
	case v.NarrowedClients([][]byte{last.Row}) == nil: // a restore has kept the last change
		row.ChangedIndex = last.ChangedIndex
	}
	return row
}

// newerRow returns a client's row if it is known to be newer than a state, and otherwise nil. A row of a later
// incarnation need not be newer: a restore may have taken it from an older backup, with issuer keys that were stolen.
func (k *knownClients) newerRow(v *fsm.View, c *fsm.Client) []byte {
	row := k.Rows[c.Fingerprint.String()]
	if k.newerThan(v) && (k.Incarnation == v.Incarnation() || row.ChangedIndex > v.Index()) {
		return row.Row
	}
	return nil
}

func (k *knownClients) newerThan(v *fsm.View) bool {
	return k.Incarnation > v.Incarnation() || k.Incarnation == v.Incarnation() && k.Index > v.Index()
}

func (k *knownClients) isPresent(fingerprint string) bool {
	_, found := slices.BinarySearch(k.Present, fingerprint)
	return found
}

// updatedFrom returns what is known once a later state was seen. A client that only a restore has lost is not removed: the
// restore of a newer backup brings it back. Likewise, a removal that only a restore has undone stays noted.
func (k *knownClients) updatedFrom(v *fsm.View) *knownClients {
	next := &knownClients{Incarnation: v.Incarnation(), Index: v.Index(), Logins: map[string]string{}}
	maps.Copy(next.Logins, k.Logins)
	next.Rows = maps.Collect(maps.All(k.Rows))
	for c := range v.Clients() {
		next.Rows[c.Fingerprint.String()] = k.updatedRow(v, c)
		next.Present = append(next.Present, c.Fingerprint.String())
		if c.Login != nil {
			next.Logins[c.Fingerprint.String()] = c.Login.Fingerprint().String()
		}
	}
	slices.Sort(next.Present)
	removed := slices.Clone(k.Removed)
	if k.Incarnation == next.Incarnation {
		removed = slices.DeleteFunc(removed, func(f string) bool { return k.isPresent(f) != next.isPresent(f) })
		removed = append(removed, slices.DeleteFunc(slices.Clone(k.Present), next.isPresent)...)
	}
	for _, f := range removed {
		if !next.isPresent(f) {
			delete(next.Logins, f)
			delete(next.Rows, f)
		}
	}
	next.Removed = removed[max(0, len(removed)-maxRemovedClients):]
	return next
}

// removedSince returns the clients of a state that were removed later. Within one incarnation their absence shows
// that, even if this node was away or ran an older release.
func (k *knownClients) removedSince(v *fsm.View) (removed []*fsm.Client) {
	if !k.newerThan(v) {
		return nil
	}
	for c := range v.Clients() {
		if f := c.Fingerprint.String(); !k.isPresent(f) && (k.Incarnation == v.Incarnation() || slices.Contains(k.Removed, f)) {
			removed = append(removed, c)
		}
	}
	return removed
}

// readKnownClients reads knownClientsFile. With an error, also for a missing file, it returns that nothing is known.
func readKnownClients(n *local.Node) (*knownClients, error) {
	var known knownClients
	content, err := n.Files().Read(knownClientsFile)
	if err == nil {
		err = json.Unmarshal(content, &known)
	}
	if err != nil {
		return &knownClients{}, fmt.Errorf("the file %q cannot be read: %w", knownClientsFile, err)
	}
	return &known, nil
}

func (k *knownClients) write(n *local.Node) error {
	content, err := json.Marshal(k)
	if err != nil {
		return err
	}
	return n.Files().Write(knownClientsFile, content)
}

// trackClients keeps knownClientsFile up to date until the node ends. It also writes if the clients are the same as
// before, since a backup may have one that came and went in between.
func trackClients(n *local.Node, m *local.Membership) {
	known, err := readKnownClients(n)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.Logger().Warn("the list of clients that a restore needs is written anew", "reason", err)
	}
	changed := m.State.Watch(fsm.TableClients, fsm.TableCluster)
	n.Go(func(ctx context.Context) {
		var retry <-chan time.Time
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-retry:
			}
			view := n.View()
			if view.Incarnation() == 0 || known.newerThan(view) { // the log is being replayed
				continue
			}
			failing := retry != nil
			known, retry = known.updatedFrom(view), nil
			if err := known.write(n); err != nil {
				if retry = time.After(recordRetryInterval); !failing {
					n.Logger().Error("the list of clients that a restore needs cannot be written", "reason", err)
				}
			}
		}
	})
}

// recordRestoredClients notes the clients of a restored state, and those that its plan keeps removed. A failure must not stop
// the restore.
func recordRestoredClients(n *local.Node, view *fsm.View, plan *Plan) {
	known, _ := readKnownClients(n) // AdditionalRestoreNotes reports the error
	for _, f := range plan.RemovedClients {
		if !slices.Contains(known.Removed, f) {
			known.Removed = append(known.Removed, f)
		}
	}
	known = known.updatedFrom(view)
	known.Removed = slices.DeleteFunc(known.Removed, known.isPresent) // operators have let these come back
	if err := known.write(n); err != nil {
		n.Logger().Warn("the list of clients that a further restore needs cannot be written", "reason", err)
	}
}
