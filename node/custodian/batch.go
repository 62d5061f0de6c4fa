package custodian

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
)

// UseBatch implements [batch.Custodian]. It performs one key operation on each of items in a single request to the
// cluster, and returns the key version used and the results in order.
//
// If there are fewer results than items, the remaining items were not attempted. If there is neither a result nor an
// error, batching is not supported, and the caller must send the items individually.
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

// UseBatch implements [batch.Custodian] for the wrapper that [Recorded] returns. It forwards the batch to the wrapped
// custodian, and reports each result as a separate call with an equal part of the elapsed time. A failure of the whole
// batch is reported as one call.
func (r *recorded) UseBatch(ctx context.Context, op batch.Operation, items []api.Item) (uint32, []api.Result, error) {
	custodian, ok := r.wrapped.(batch.Custodian)
	if !ok {
		return 0, nil, nil // batching is not supported
	}
	began := time.Now()
	version, results, err := custodian.UseBatch(ctx, op, items)
	if err != nil {
		r.reportCall(ctx, string(op.Verb), op.Key, began, err)
		return 0, nil, err
	}
	program, took := ProgramOf(ctx), time.Since(began)
	for _, result := range results {
		use := Use{Program: program, Operation: string(op.Verb), Key: op.Key, Took: took / time.Duration(len(results))}
		if result.Error != nil {
			use.Err = result.Error
		}
		r.report(use)
	}
	return version, results, nil
}
