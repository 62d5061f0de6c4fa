package keybackup

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// attestations copies the statements of the versions that the cluster has imported. It does so at every import, since
// a statement that the cluster has changes nothing. A refusal is only a note.
func (im *importer) attestations(ctx context.Context, name string, versions []*fsm.Version, here api.Key) error {
	for _, v := range versions {
		h, ok := find(here, v)
		if !ok || h.Gone() || h.Imported == "" || asInBackup(v, h) != nil {
			continue
		}
		for _, a := range im.keys.Attestations(v.Ref()) {
			q := api.KeyAttestationRequest{Key: fmt.Sprintf("%s@%d", name, v.N), Attestation: api.AttestationStatement(a)}
			if err := im.call(ctx, api.KeyAttestationAdd, q, new(api.Key)); im.ended {
				return fmt.Errorf("the attestation of %s: %w", q.Key, err)
			} else if err != nil {
				im.note(name, v.N, "its attestation is not imported: %v", err)
			}
		}
	}
	return nil
}
