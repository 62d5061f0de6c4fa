package httpapi

import (
	"bytes"
	"context"
	"crypto"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// withAttachment returns a context that carries the optional message of a signing request, so that
// approvers can inspect the message instead of its digest. The message must match the request's single
// input. An empty or oversized message is ignored.
func withAttachment(ctx context.Context, q *api.SignRequest, hash crypto.Hash) (context.Context, error) {
	switch {
	case len(q.Message) == 0:
		return ctx, nil
	case len(q.Message) > api.MaxAttached:
		return ctx, nil // the digest is still signed, and the approvers are told that the message is missing
	case len(q.Inputs) != 1:
		return nil, local.Malformed(
			"malformed request: a request with a message must have exactly one input, not %d", len(q.Inputs))
	case !bytes.Equal(tobesigned.SignerInput(hash, q.Message), q.Inputs[0]):
		return nil, local.Malformed(
			"malformed request: the input must be the digest of the message under the specified hash " +
				"(for Ed25519, the message itself)")
	}
	return keys.WithAttachment(ctx, q.Message), nil
}

// showAttachment returns the message that is attached to a ceremony, or an empty one if none is found.
func showAttachment(ctx context.Context, r *request, q *api.AttachedQuery) (api.Attached, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Attached{}, err
	}
	row, err := r.findCeremony(q.ID)
	if err != nil {
		return api.Attached{}, err
	}
	return api.Attached{Message: r.server.keys.FindAttachment(ctx, row.ID)}, nil
}
