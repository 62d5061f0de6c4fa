package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

// showAttestation returns the attestations of a key version, which are a device's statements about the
// key's origin. If there are none, the response explains why.
func showAttestation(ctx context.Context, r *request, q *api.KeyQuery) (api.Attestation, error) {
	key, version, err := r.lookupKey(ctx, q.Key)
	if err != nil {
		return api.Attestation{}, err
	}
	wire := api.Attestation{Key: key.Name, Version: uint32(version.N), Public: version.Material.Public}
	if version.Imported == nil {
		wire.Serial = version.Material.Serial
	}
	for _, a := range r.view.Attestations(version.Ref()) {
		wire.Statements = append(wire.Statements, api.AttestationStatement(a))
	}
	if len(wire.Statements) == 0 {
		wire.Absent, wire.Reason = keys.ExplainNoAttestation(r.view, version)
	}
	return wire, nil
}

// addAttestation stores an attestation for a key version, and returns the key.
func addAttestation(ctx context.Context, r *request, q *api.KeyAttestationRequest) (api.Key, error) {
	err := r.server.keys.AddAttestation(ctx, r.asCaller(), r.id, q.Key, hsm.Attestation(q.Attestation))
	return r.keyResponse(q.Key, err)
}
