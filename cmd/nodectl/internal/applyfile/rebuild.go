package applyfile

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A name is never used again, so a key that apply creates in a rebuild prevents the import of the real one. A cluster
// that is rebuilt by hand does not know that. The signs are an imported DKEK, no generated keys, and a file that
// export wrote.

// hasImportedDKEK reports whether the DKEK came from an escrow or from share files.
func hasImportedDKEK(ctx context.Context, remote *client.Client, origin dkek.Origin) (imported bool, _ error) {
	if origin != dkek.Single { // with a threshold of 1, only the audit log tells
		return origin == dkek.Imported, nil
	}
	first, err := remote.AuditList(ctx, api.AuditQuery{Limit: api.MaxPage})
	for _, record := range first.Records {
		_, facts := record.Subject()
		has := func(name, value string) bool { return slices.Contains(facts, api.AuditFact{Name: name, Value: value}) }
		if record.Action == "ceremony.open" && has("ceremony_kind", fsm.CeremonyCreate.String()) {
			imported = has("from_files", "true")
		}
	}
	return imported, err
}

func createsKey(change operator.Change) bool {
	c, ok := change.(*operator.KeyChange)
	return ok && c.Before == nil
}

// looksExported reports whether an entry has all the fields that export always writes.
func (k Key) looksExported() bool {
	return k.Usage != nil && k.Clients != nil && k.RotateEverySeconds != nil && k.Labels != nil
}

// skipKeysAwaitingImport takes those new keys out of the changes that a cluster with an imported DKEK probably has yet to import.
func (d *diff) skipKeysAwaitingImport() {
	entries, generated := indexBy(d.file.Keys, func(k Key) string { return k.Name }), false
	for _, key := range d.cluster.Keys {
		if !slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.Imported != "" }) {
			if _, listed := entries[key.Name]; listed {
				return // the file describes this cluster
			}
			generated = true
		}
	}
	// Entries that export wrote show that the keys have existed in another cluster. Without any, the cluster may just
	// as well be new.
	awaitsImport := slices.ContainsFunc(d.changes, func(change operator.Change) bool {
		return createsKey(change) && entries[change.(*operator.KeyChange).After.Name].looksExported()
	})
	if awaitsImport {
		rules := indexBy(d.file.Rules, func(r Rule) string { return r.Key })
		d.skipNewKeys(func(key api.KeyCreateRequest) bool {
			importRefuses := rules[key.Name].Approvals > 0 || key.Legacy // until the file is applied
			// If an empty cluster got the other keys, the next run would conclude that the file describes it.
			return len(d.cluster.Keys) == 0 || entries[key.Name].looksExported() || (!generated && importRefuses)
		})
	}
	d.mayBlockImport = !generated && slices.ContainsFunc(d.changes, createsKey)
}

// skipNewKeys moves the new keys that satisfy a condition from the changes to toImport.
func (d *diff) skipNewKeys(skip func(api.KeyCreateRequest) bool) {
	d.changes = slices.DeleteFunc(d.changes, func(change operator.Change) bool {
		if !createsKey(change) || !skip(change.(*operator.KeyChange).After) {
			return false
		}
		d.toImport = append(d.toImport, change.(*operator.KeyChange).After.Name)
		return true
	})
}
