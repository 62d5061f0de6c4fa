package applyfile

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A name is never used again, so a key that apply creates in a rebuild prevents the import of the real one. A cluster
// that is rebuilt by hand does not know that. The signs are an imported DKEK, and no generated keys.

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

// isExported reports whether an entry has all the fields that export always writes.
func (k Key) isExported() bool {
	return k.Usage != nil && k.Clients != nil && k.RotateEverySeconds != nil && k.Labels != nil
}

// leaveToImport takes those new keys out of the changes that a cluster with an imported DKEK probably has yet to import.
func (d *diff) leaveToImport() {
	entries, generated := index(d.file.Keys, func(k Key) string { return k.Name }), false
	for _, key := range d.cluster.Keys {
		if !slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.Imported != "" }) {
			if _, listed := entries[key.Name]; listed {
				return // the file describes this cluster
			}
			generated = true
		}
	}
	rules := index(d.file.Rules, func(r Rule) string { return r.Key })
	d.changes = slices.DeleteFunc(d.changes, func(change operator.Change) bool {
		if !createsKey(change) {
			return false
		}
		key := change.(*operator.KeyChange).After
		importRefuses := rules[key.Name].Approvals > 0 || key.Legacy // until the file is applied
		all := len(d.cluster.Keys) == 0 || describe.IsRebuilding(d.policy)
		if all || entries[key.Name].isExported() || !generated && importRefuses {
			d.toImport = append(d.toImport, key.Name)
			return true
		}
		d.mayTakeNames = !generated
		return false
	})
}
