package keybackup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// A key's policy is its number of copies and the clients that may use it. Zero copies means the default in the
// cluster's policy. This file handles a target cluster that has too few devices for a key's policy, or other clients.
//
// A blob kind is a format of wrapped key. Each device supports certain blob kinds and certain key types.

// sendImport sends an import request for a blob of the given kind. The cluster may refuse to create a key (isNew) that
// requires more copies than there are eligible devices. sendImport then retries with one copy for each such device.
func (im *importer) sendImport(ctx context.Context, q api.KeyImportRequest, kind string, isNew bool) (api.Key, error) {
	var key api.Key
	err := im.call(ctx, api.KeyImport, q, &key)
	if isNew && errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
		eligible := countEligibleDevices(&im.status, q.Type, kind)
		if 0 < eligible && eligible < cmp.Or(q.Copies, im.defaultCopies) {
			q.Copies = eligible
			err = im.call(ctx, api.KeyImport, q, &key)
		}
	}
	return key, err
}

// countEligibleDevices returns how many devices can hold a key after it is imported from a blob of the given kind.
//
// One device imports the blob and wraps the key again for the others, in whichever of its blob kinds the most devices
// can read.
func countEligibleDevices(status *api.Status, keyType, importedKind string) (most int) {
	devicesThatRead := func(kind string) []api.Device {
		return slices.DeleteFunc(slices.Clone(status.Devices), func(d api.Device) bool {
			return !slices.Contains(d.Types, keyType) || !slices.Contains(d.BlobKinds, kind)
		})
	}
	// The node that reported status imports the blob in its own device if possible. Otherwise any device that can
	// read the blob is a candidate, and the best case is assumed.
	candidates := devicesThatRead(importedKind)
	if i := slices.IndexFunc(candidates, func(d api.Device) bool { return d.Node == status.Node.ID }); i >= 0 {
		candidates = candidates[i : i+1]
	}
	for _, d := range candidates {
		for _, rewrappedKind := range d.BlobKinds {
			most = max(most, len(devicesThatRead(rewrappedKind)))
		}
	}
	return most
}

// noteFewerCopies adds a note to the report if target, the cluster's key, has fewer copies than the backup's key
// requires.
func (im *importer) noteFewerCopies(key *fsm.Key, target api.Key) {
	if target.Copies < key.Policy.Copies {
		im.addNote(key.Name, wholeKey, "the key had %d copies, but has %d in this cluster: %s", key.Policy.Copies,
			target.Copies, hints.For(cause.CopiesBelowBackup, key.Name, key.Policy.Copies))
	} else if key.Policy.Copies == 0 && target.Copies < im.defaultCopies {
		im.addNote(key.Name, wholeKey, "the cluster's policy requires %d copies, but the key has %d: %s",
			im.defaultCopies, target.Copies, hints.For(cause.CopiesBelowPolicy))
	}
}

// admitsMore reports whether a key with the client list current admits a caller whom the list restriction excludes.
// An empty list admits everybody.
func admitsMore(current, restriction []string) bool {
	isExcluded := func(client string) bool { return !slices.Contains(restriction, client) }
	return len(restriction) > 0 && (len(current) == 0 || slices.ContainsFunc(current, isExcluded))
}

// checkClients returns [ErrNeedsRestriction] if there are versions to import (anyMissing), and target admits a client
// whom the backup's key excludes. The list of clients applies to all versions of a key, so that client could use them.
func (im *importer) checkClients(key *fsm.Key, target api.Key, anyMissing bool) error {
	var allowed []string
	for _, fingerprint := range key.Policy.Clients {
		allowed = append(allowed, fingerprint.String())
	}
	if len(target.Versions) == 0 || !admitsMore(target.Clients, allowed) {
		return nil
	}
	if !anyMissing {
		if !im.isOwnBackup() { // the cluster's own history shows whether the restriction was lifted on purpose
			im.addNote(key.Name, wholeKey, "the key was restricted to specific clients, but admits others in this cluster")
		}
		return nil
	}
	im.addLeftOut(key.Name, wholeKey,
		"the key was restricted to specific clients, but admits others in this cluster: %s",
		hints.For(cause.ImportUnrestricted, key.Name, strings.Join(allowed, " --client ")))
	return ErrNeedsRestriction
}

// noteUnknownClients adds a note to the report if target is restricted to clients of the backup's key that the cluster
// does not know. Such clients are never removed from the list, because an empty list lifts the restriction.
func (im *importer) noteUnknownClients(ctx context.Context, key *fsm.Key, target api.Key) error {
	if len(target.Clients) == 0 {
		return nil
	}
	known, err := im.listCallers(ctx)
	if err != nil {
		return err
	}
	var unknown []string
	for _, fingerprint := range key.Policy.Clients {
		name := fingerprint.String()
		if known[name] || !slices.Contains(target.Clients, name) {
			continue
		}
		if c, ok := im.backup.Client(fingerprint); ok {
			name = c.Name + " (" + name + ")"
		} else {
			name += " (not in the backup either; it may have been removed after a theft)"
		}
		unknown = append(unknown, name)
	}
	if len(unknown) > 0 {
		im.addNote(key.Name, wholeKey, "the key is restricted to specific clients, and this cluster is missing %s: %s",
			strings.Join(unknown, ", "), hints.For(cause.ImportClientsMissing))
	}
	return nil
}

// listCallers returns the fingerprints of the cluster's clients, operators and members. It caches the result.
func (im *importer) listCallers(ctx context.Context) (map[string]bool, error) {
	if known := im.callers.Load(); known != nil {
		return *known, nil
	}
	var clients api.Clients
	if err := im.call(ctx, api.ClientList, nil, &clients); err != nil {
		return nil, err
	}
	var set api.OperatorSet
	if err := im.call(ctx, api.OperatorList, nil, &set); err != nil {
		return nil, err
	}

	known := map[string]bool{}
	for _, c := range clients.Clients {
		known[c.Fingerprint] = true
	}
	for _, o := range set.Operators {
		known[o.Fingerprint] = true
	}
	for _, m := range im.status.Members {
		known[m.Fingerprint] = true
	}
	im.callers.Store(&known)
	return known, nil
}
