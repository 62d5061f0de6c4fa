package httpapi

import (
	"context"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

// signWith signs the inputs of one request, all with one version of the key, even if the key is
// rotated meanwhile: the first signature decides which.
func signWith(ctx context.Context, r *request, q *api.SignRequest) (api.SignResponse, error) {
	hash, err := hashNamed(q.Hash)
	if err != nil {
		return api.SignResponse{}, err
	}
	name, _, _ := strings.Cut(q.Key, "@")
	answer := api.SignResponse{Key: name, Signatures: make([][]byte, len(q.Inputs))}
	use := keys.Operation{Key: q.Key, Verb: fsm.Sign, Hash: hash, Scheme: hsm.Scheme(q.Scheme), Here: q.Here}
	if q.Items != nil {
		if len(q.Inputs)+len(q.Message) > 0 {
			return api.SignResponse{}, errInputBesideItems
		}
		answer.Version, answer.Results, err = r.useKeyForItems(ctx, use, q.Items)
		return answer, err
	}
	if ctx, err = withAttachment(ctx, q, hash); err != nil {
		return api.SignResponse{}, err
	}
	items := make([]api.Item, len(q.Inputs))
	for i, input := range q.Inputs {
		items[i].Input = input
	}
	ctx = r.withLimitRequest(ctx, q.Inputs)
	results, err := r.useBatch(ctx, keys.Batch{Operation: use, Items: items})
	for i, result := range results {
		if result.Err != nil {
			return api.SignResponse{}, result.Err
		}
		answer.Version, answer.Signatures[i] = uint32(result.Version), result.Output
	}
	return answer, err
}
