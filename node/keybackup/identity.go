package keybackup

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/keyidentity"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
)

// clearIdentityInUse clears the PKCS #11 ID or label in q if another key of the cluster owns that value, and notes
// this in the report. Keys that already shared a value in the backup continue to share it.
func (im *importer) clearIdentityInUse(ctx context.Context, q *api.KeyImportRequest) error {
	if im.options.Resume || im.status.Keys.Keys == 0 {
		return nil // all keys come from the backup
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
		owner, err := keyidentity.FindOwner(ctx, list, attribute, func(other api.Key) bool {
			return im.ownedInBackup(other, attribute)
		})
		if err != nil {
			return err
		} else if owner != "" {
			q.Labels[label] = ""
			im.note(q.Name, 0, "it does not get the %v: it stays with key %s", attribute, owner)
		}
	}
	return nil
}

// ownedInBackup reports whether a key of the cluster is also in the current part of the backup, with the attribute.
func (im *importer) ownedInBackup(target api.Key, attribute keylabel.Attribute) bool {
	key, ok := im.keys.Key(target.Name)
	if !ok || (key.Name != attribute.Value && !slices.Contains(key.Labels, fsm.Label(attribute))) {
		return false
	}
	inCluster := func(v *fsm.Version) bool { _, found := findVersion(target, v); return found }
	return im.options.As == "" && slices.ContainsFunc(liveVersions(im.keys, key), inCluster)
}
