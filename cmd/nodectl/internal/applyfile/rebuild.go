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

// A rebuild creates a new cluster with the DKEK (device key encryption key) of a lost one, and imports the keys from a
// backup. Key names are never reused, so a key that apply creates during a rebuild blocks the import of the real key.
// A cluster that is rebuilt manually has no record of the rebuild, so apply infers it from three signs: the DKEK was
// imported, the cluster has generated no keys, and the file was written by nodectl export.

// hasImportedDKEK reports whether the DKEK came from an escrow or from share files.
func hasImportedDKEK(ctx context.Context, remote *client.Client, origin dkek.Origin) (imported bool, _ error) {
	if origin != dkek.Single {
		return origin == dkek.Imported, nil
	}
	// Once the threshold has been 1, the origin is Single whether or not the DKEK was imported. Consult the start of
	// the audit log instead. If there were several attempts to create the DKEK, the last one counts.
	firstPage, err := remote.AuditList(ctx, api.AuditQuery{Limit: api.MaxPage})
	for _, record := range firstPage.Records {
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

// looksExported reports whether the entry has all the optional fields that nodectl export always writes.
func (k Key) looksExported() bool {
	return k.Usage != nil && k.Clients != nil && k.RotateEverySeconds != nil && k.Labels != nil
}

// skipKeysAwaitingImport skips the creation of the keys that probably still have to be imported, and sets
// d.mayBlockImport. It is called only if the DKEK was imported.
func (d *diff) skipKeysAwaitingImport() {
	entries := indexBy(d.file.Keys, func(k Key) string { return k.Name })
	hasGeneratedKey := false
	for _, key := range d.cluster.Keys {
		if slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.Imported != "" }) {
			continue
		}
		if _, listed := entries[key.Name]; listed {
			return // the file lists a key that was generated here, so the file is not that of a lost cluster
		}
		hasGeneratedKey = true
	}

	// An exported entry shows that its key existed in another cluster. Without one, this cluster may simply be new.
	awaitsImport := slices.ContainsFunc(d.changes, func(change operator.Change) bool {
		return createsKey(change) && entries[change.(*operator.KeyChange).After.Name].looksExported()
	})
	if awaitsImport {
		rules := indexBy(d.file.Rules, func(r Rule) string { return r.Key })
		d.skipNewKeys(func(key api.KeyCreateRequest) bool {
			if len(d.cluster.Keys) == 0 {
				// If this run generated a key, the next run would return early above and create all the others.
				return true
			}
			// A key with a rule or the legacy flag cannot be imported until the file has been applied, so it may be
			// missing even though other keys have been imported.
			importNeedsFile := rules[key.Name].Approvals > 0 || key.Legacy
			return entries[key.Name].looksExported() || (!hasGeneratedKey && importNeedsFile)
		})
	}
	// The remaining new keys are created, but with a warning if this could still be a rebuild.
	d.mayBlockImport = !hasGeneratedKey && slices.ContainsFunc(d.changes, createsKey)
}

// skipNewKeys removes from d.changes the key creations for which skip returns true, and lists the keys in d.toImport.
func (d *diff) skipNewKeys(skip func(api.KeyCreateRequest) bool) {
	d.changes = slices.DeleteFunc(d.changes, func(change operator.Change) bool {
		if !createsKey(change) || !skip(change.(*operator.KeyChange).After) {
			return false
		}
		d.toImport = append(d.toImport, change.(*operator.KeyChange).After.Name)
		return true
	})
}
