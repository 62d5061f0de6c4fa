package keybackup

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// importAttestations copies the attestation statements of the versions that have been imported. Adding a statement is
// idempotent, so a repeated import does it again. A key-specific refusal is only noted in the report.
func (im *importer) importAttestations(
	ctx context.Context, name string, versions []*fsm.Version, target api.Key,
) error {
	for _, v := range versions {
		stored, ok := findVersion(target, v)
		if !ok || stored.Gone() || stored.Imported == "" || checkMatchesBackup(v, stored) != nil {
			continue
		}
		for _, a := range im.keys.Attestations(v.Ref()) {
			q := api.KeyAttestationRequest{
				Key: fmt.Sprintf("%s@%d", name, v.N), Attestation: api.AttestationStatement(a),
			}
			if err := im.call(ctx, api.KeyAttestationAdd, q, new(api.Key)); im.aborted {
				return fmt.Errorf("the attestation of %s: %w", q.Key, err)
			} else if err != nil {
				im.note(name, v.N, "its attestation is not imported: %v", err)
			}
		}
	}
	return nil
}
