package custodian

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
)

func (r *remote) UseBatch(ctx context.Context, op batch.Operation, items []api.Item) (uint32, []api.Result, error) {
	version, results, err := r.sendItems(ctx, op, items)
	switch {
	case errors.Is(err, &api.Error{Code: api.CodeBadRequest}):
		// A node rejects batches if the key requires approvals. The caller falls back to individual requests.
		return 0, nil, nil
	case len(results) > len(items):
		return 0, nil, fmt.Errorf("agent: %s: invalid response from the cluster: %d results for %d items; "+
			"this is a bug in the node", op.Verb, len(results), len(items))
	}
	return version, results, err
}

// sendItems sends items in one request, and returns the key version used and the results.
func (r *remote) sendItems(ctx context.Context, op batch.Operation, items []api.Item) (uint32, []api.Result, error) {
	switch op.Verb {
	case api.VerbEncrypt:
		response, err := r.client().KeyEncrypt(ctx, api.EncryptRequest{Key: op.Key, Items: items})
		return response.Version, response.Results, err
	case api.VerbDecrypt:
		response, err := r.client().KeyDecrypt(ctx, api.DecryptRequest{Key: op.Key, Items: items})
		return response.Version, response.Results, err
	case api.VerbMAC:
		request := api.MACRequest{Key: op.Key, Items: items, Hash: api.HashName(op.Hash)}
		response, err := r.client().KeyMAC(ctx, request)
		return response.Version, response.Results, err
	default: // api.VerbSign
		request := api.SignRequest{Key: op.Key, Items: items, Hash: api.HashName(op.Hash)}
		if op.PSS {
			request.Scheme = api.SchemePSS
		}
		response, err := r.client().KeySign(ctx, request)
		return response.Version, response.Results, err
	}
}
