package keybackup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// sendImport sends an import request for a blob of the given kind. If the request that creates the key (first) is
// refused, and more copies are required than there are eligible devices, it retries with that lower number of copies.
func (im *importer) sendImport(ctx context.Context, q api.KeyImportRequest, kind string, first bool) (api.Key, error) {
	var key api.Key
	err := im.call(ctx, api.KeyImport, q, &key)
	if first && errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
		eligible := countEligibleDevices(&im.status, q.Type, kind)
		if 0 < eligible && eligible < cmp.Or(q.Copies, im.copies) {
			q.Copies = eligible
			err = im.call(ctx, api.KeyImport, q, &key)
		}
	}
	return key, err
}

// countEligibleDevices returns how many devices can hold a key after it is imported from a blob of the given kind.
// The importing device rewraps the key, in whichever of its blob kinds the most devices can read. That device is the
// responding node's own if it can read the blob. Otherwise the result is the maximum over all devices that can.
func countEligibleDevices(status *api.Status, keyType, kind string) (most int) {
	readers := func(kind string) []api.Device {
		return slices.DeleteFunc(slices.Clone(status.Devices), func(d api.Device) bool {
			return !slices.Contains(d.Types, keyType) || !slices.Contains(d.BlobKinds, kind)
		})
	}
	importers := readers(kind)
	if i := slices.IndexFunc(importers, func(d api.Device) bool { return d.Node == status.Node.ID }); i >= 0 {
		importers = importers[i : i+1]
	}
	for _, d := range importers {
		for _, written := range d.BlobKinds {
			most = max(most, len(readers(written)))
		}
	}
	return most
}

// notePolicyDifferences adds a note if target has fewer copies than intended, or is restricted to clients that the
// cluster does not know. Such clients are never removed from the list, because an empty list lifts the restriction.
func (im *importer) notePolicyDifferences(ctx context.Context, key *fsm.Key, target api.Key) error {
	if target.Copies < key.Policy.Copies {
		im.note(key.Name, 0, "it had %d copies, and has %d here: once there are enough devices, run nodectl key set %s --copies %d",
			key.Policy.Copies, target.Copies, key.Name, key.Policy.Copies)
	} else if key.Policy.Copies == 0 && target.Copies < im.copies {
		im.note(key.Name, 0, "the cluster's policy wants %d copies, and it has %d: once enough devices can hold it, "+
			"run nodectl key set with --copies 0", im.copies, target.Copies)
	}

	if len(target.Clients) == 0 {
		return nil
	}
	known, err := im.listCallers(ctx)
	if err != nil {
		return err
	}
	var missing []string
	for _, fingerprint := range key.Policy.Clients {
		name := fingerprint.String()
		if known[name] || !slices.Contains(target.Clients, name) {
			continue
		}
		if c, ok := im.view.Client(fingerprint); ok {
			name = c.Name + " (" + name + ")"
		} else {
			name += " (no client in the backup either: it may have been removed after a theft)"
		}
		missing = append(missing, name)
	}
	if len(missing) > 0 {
		im.note(key.Name, 0, "only the clients that it names can use it, and this cluster lacks %s: "+
			"name others with nodectl key set, or add them with the same public keys unless they were revoked",
			strings.Join(missing, ", "))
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
