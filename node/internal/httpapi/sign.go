package httpapi

import (
	"context"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

// handleSign signs all inputs of a request with the same key version, even if the key is rotated meanwhile. The
// first signature determines the version.
//
// A request has either q.Items, each of which has its own result, or q.Inputs, which succeed or fail together.
func handleSign(ctx context.Context, r *request, q *api.SignRequest) (api.SignResponse, error) {
	hash, err := parseHash(q.Hash)
	if err != nil {
		return api.SignResponse{}, err
	}
	name, _, _ := strings.Cut(q.Key, "@") // NAME or NAME@VERSION
	response := api.SignResponse{Key: name, Signatures: make([][]byte, len(q.Inputs))}
	op := keys.Operation{Key: q.Key, Verb: fsm.Sign, Hash: hash, Scheme: hsm.Scheme(q.Scheme), Here: q.Here}
	if q.Items != nil {
		if len(q.Inputs)+len(q.Message) > 0 {
			return api.SignResponse{}, errInputBesideItems
		}
		response.Version, response.Results, err = r.performItems(ctx, op, q.Items)
		return response, err
	}

	// Attach q.Message, if any, so that approvers can inspect the message instead of its digest.
	if ctx, err = withAttachment(ctx, q, hash); err != nil {
		return api.SignResponse{}, err
	}
	if r.caller.Role == roleHost && hash == 0 && len(q.Inputs) == 1 {
		// The input is the whole message. A remote client would send it again when the node requests it.
		ctx = tobesigned.WithMessage(ctx, q.Inputs[0])
	}
	items := make([]api.Item, len(q.Inputs))
	for i, input := range q.Inputs {
		items[i].Input = input
	}
	ctx = r.withLimitRequest(ctx, q.Inputs)
	results, err := r.performBatch(ctx, keys.Batch{Operation: op, Items: items})
	for i, result := range results {
		if result.Err != nil {
			return api.SignResponse{}, result.Err
		}
		response.Version, response.Signatures[i] = uint32(result.Version), result.Output
	}
	return response, err
}
