package keybackup

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// importAttestations copies the attestation statements of the backup's versions to target, the same key in the
// cluster. Such a statement is a device's evidence that it generated the version. Adding one is idempotent, so a
// repeated import sends it again.
//
// If the cluster refuses a statement, the report gets a note. An error is returned only for a failure that aborts the
// whole import, such as a lost connection.
func (im *importer) importAttestations(
	ctx context.Context, name string, versions []*fsm.Version, target api.Key,
) error {
	for _, v := range versions {
		stored, ok := findVersion(target, v)
		wasImported := ok && stored.Imported != "" // the hash is empty if the cluster generated the version
		if !wasImported || stored.Gone() || checkMatchesBackup(v, stored) != nil {
			continue
		}
		for _, a := range im.part.Attestations(v.Ref()) {
			q := api.KeyAttestationRequest{
				Key: fmt.Sprintf("%s@%d", name, v.N), Attestation: api.AttestationStatement(a),
			}
			err := im.call(ctx, api.KeyAttestationAdd, q, new(api.Key)) // may set im.aborted
			if im.aborted {
				return fmt.Errorf("import the attestation of %s: %w", q.Key, err)
			}
			if err != nil {
				im.addNote(name, v.N, "its attestation was not imported: %v", err)
			}
		}
	}
	return nil
}
