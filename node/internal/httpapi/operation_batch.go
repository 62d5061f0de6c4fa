package httpapi

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// performItems performs op on each item, and returns the key version and a result for each item. Items can fail
// individually. op holds the parameters that they share, and must have no input of its own.
func (r *request) performItems(ctx context.Context, op keys.Operation, items []api.Item) (uint32, []api.Result, error) {
	if len(op.Input)+len(op.Additional) > 0 {
		return 0, nil, errInputBesideItems
	}
	results, err := r.performBatch(r.withLimitRequest(ctx, nil), keys.Batch{Operation: op, Items: items, Partial: true})
	if err != nil {
		return 0, nil, err
	}
	wire := make([]api.Result, len(results))
	for i, result := range results {
		if result.Err != nil {
			wire[i].Error = r.server.TranslateAndLogError(result.Err)
		} else if result.Output == nil {
			wire[i].Output = []byte{} // nil would omit an empty plaintext from the JSON
		} else {
			wire[i].Output = result.Output
		}
	}
	return uint32(results[0].Version), wire, nil
}

var errInputBesideItems = local.Malformed(
	"malformed request: items cannot be combined with a top-level input, message or additional data")

// performBatch validates the items of b and performs the operations.
//
// An operation may be forwarded to a node whose device is expected to finish sooner. The age of that node's
// replicated state is then recorded in r, for the response. If an operation had to queue here and could not be
// forwarded, a response header reports that, so that the client can spread its requests over the nodes itself.
func (r *request) performBatch(ctx context.Context, b keys.Batch) ([]keys.ItemResult, error) {
	if len(b.Items) == 0 || len(b.Items) > api.MaxInputs {
		return nil, local.Malformed("the request has %d inputs, but must have 1 to %d", len(b.Items), api.MaxInputs)
	}
	for _, item := range b.Items {
		if limit := keys.MaxInputLen(b.Verb); len(item.Input) > limit || len(item.Additional) > api.MaxMessage {
			return nil, &api.Error{Code: api.CodeTooLarge,
				Message: fmt.Sprintf("too much data: the input has %d bytes (limit %d), "+
					"and the additional data has %d (limit %d)",
					len(item.Input), limit, len(item.Additional), api.MaxMessage),
				Hint: "sign a digest of the data instead. " +
					"For encryption, encrypt a random data key and use it to encrypt the data locally"}
		}
		if len(item.Additional) > 0 && b.Verb&(fsm.Encrypt|fsm.Decrypt) == 0 {
			return nil, local.Malformed("only encrypt and decrypt accept additional data")
		}
	}
	route := &keys.RouteTrace{OnEstimate: r.sendInterimResponse}
	results, err := r.server.keys.PerformBatch(ctx, r.asCaller(), b, route)
	if route.QueuedUnforwardable && r.writer != nil {
		r.writer.Header().Set(api.HeaderNotPassedOn, "1")
	}
	// The host program may need the version that produced these results to read its own log.
	mustPersist := r.caller.Role == roleHost && b.Verb&(fsm.Encrypt|fsm.Derive|fsm.MAC) != 0
	for _, result := range results {
		if result.Err == nil && result.Node != r.node.ID() {
			r.remoteStateAge = max(r.remoteStateAge, result.Age)
		}
		if result.Err == nil && mustPersist {
			if err := r.server.lifecycle.PersistUsedVersion(b.Key, result.Version); err != nil {
				return nil, err
			}
		}
	}
	return results, err
}
