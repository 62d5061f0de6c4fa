package keybackup

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/keyidentity"
)

// PKCS #11 applications find a key by its ID or label, here called its identity. Both are stored among the key's
// labels, and the key's name also counts as a PKCS #11 label. If an imported key had the identity of an existing key,
// an application could select the wrong one.

// clearIdentityInUse clears the PKCS #11 ID or label in q if another key of the cluster owns that value, and notes
// this in the report. Keys that already shared a value in the backup continue to share it.
func (im *importer) clearIdentityInUse(ctx context.Context, q *api.KeyImportRequest) error {
	if im.status.Keys.Keys == 0 {
		return nil // the cluster had no keys before this import, so all keys come from the backup
	}
	list := func(ctx context.Context, query api.KeyListQuery) (page api.Keys, err error) {
		err = im.call(ctx, api.KeyList, query, &page)
		return page, err
	}
	for _, label := range []string{keylabel.PKCS11ID, keylabel.PKCS11Label} {
		attribute := keylabel.Attribute{Key: label, Value: q.Labels[label]}
		if attribute.Value == "" {
			continue
		}
		ignore := func(other api.Key) bool { return im.ownedInBackup(other, attribute) }
		owner, err := keyidentity.FindOwner(ctx, list, attribute, ignore)
		if err != nil {
			return err
		}
		if owner != "" {
			q.Labels[label] = ""
			im.addNote(q.Name, wholeKey, "the %v is not imported: it is already used by key %s, "+
				"so applications that search by that value find that key instead", attribute, owner)
		}
	}
	return nil
}

// ownedInBackup reports whether target, a key of the cluster, already had the attribute in the backup. The key of the
// same name in the backup counts only if it has a version in common with target.
//
// A large backup is read in parts, and only the current part is searched. The result is always false for an import
// under a new name ([Options.As]), because no key of that name shared the attribute in the backup.
func (im *importer) ownedInBackup(target api.Key, attribute keylabel.Attribute) bool {
	key, ok := im.part.Key(target.Name)
	if !ok || (key.Name != attribute.Value && !slices.Contains(key.Labels, fsm.Label(attribute))) {
		return false
	}
	inCluster := func(v *fsm.Version) bool { _, found := findVersion(target, v); return found }
	return im.options.As == "" && slices.ContainsFunc(liveVersions(im.part, key), inCluster)
}
