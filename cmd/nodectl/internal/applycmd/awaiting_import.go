package applycmd

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A new cluster can import the DKEK (device key encryption key) of another one, and then the keys of its backup, as
// when the keys move to tokens. Key names are never reused, so a key that apply creates before that import blocks the
// real key. The cluster has no record of the intention, so apply infers it from three signs: the DKEK was imported,
// the cluster has generated no keys, and the file was written by nodectl export.

// hasImportedDKEK reports whether the DKEK came from an escrow or from share files.
func hasImportedDKEK(ctx context.Context, remote *client.Client, origin dkek.Origin) (imported bool, _ error) {
	if origin != dkek.Single {
		return origin == dkek.Imported, nil
	}
	// The origin Single means that the DKEK has had a threshold of 1 at some time, and does not show whether it was
	// imported. The start of the audit log does, in the record of the ceremony that created the DKEK. If there were
	// several such ceremonies, the last one counts.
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

// skipKeysAwaitingImport removes from d.changes the creation of each key that probably still has to be imported. It
// sets d.mayBlockImport if a creation that remains might also take such a key's name. It is called only if the DKEK
// was imported.
func (d *diff) skipKeysAwaitingImport() {
	entries := indexBy(d.file.Keys, func(k Key) string { return k.Name })
	hasGeneratedKey := false
	for _, key := range d.cluster.Keys {
		if slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.Imported != "" }) {
			continue // the key was imported, not generated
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
				// Skip every key while the cluster is empty, even one whose entry was written by hand. The next apply
				// would take that generated key as a sign that no import is due, and create all the others.
				return true
			}
			// The import has begun, or the cluster has generated a key. An exported entry is still skipped.
			//
			// If all keys so far were imported, an entry with an approval rule or the legacy flag is skipped too. Its
			// key cannot be imported until the file has been applied, which may be why it is still missing.
			rule, hasEntry := rules[key.Name]
			importNeedsFile := (hasEntry && !rule.isRemoval()) || key.Legacy
			return entries[key.Name].looksExported() || (!hasGeneratedKey && importNeedsFile)
		})
	}
	// The remaining new keys are created, but with a warning if an import could still be due.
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
