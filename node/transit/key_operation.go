package transit

// This file sends the key operations of a request's items to the custodian, the handler's connection to the cluster.
// An item is one element of the request's batch_input, or the request itself if it has none. Items are sent in batches
// where possible, and individually otherwise.

import (
	"context"
	"crypto"
	"crypto/rsa"
	"errors"
	"net/http"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// keyOp specifies the key operation for an item. Items with equal values can be sent in one batch.
type keyOp struct {
	verb    api.Verb // empty if the item needs no key operation
	version uint32   // 0 selects the newest; an encryption replaces it with the version used
	hash    crypto.Hash
	pss     bool // sign with RSA-PSS padding
}

func (q *request) operation(u keyOp) batch.Operation {
	op := batch.Operation{Verb: u.verb, Key: q.keyName, Hash: u.hash, PSS: u.pss}
	if u.version > 0 {
		op.Key = custodian.Ref(q.keyName, u.version)
	}
	return op
}

// runKeyOps performs the key operation of each item that has one and has not failed, and sets the item's output
// or error.
func (q *request) runKeyOps(ctx context.Context, all items) {
	var groups []items
	groupIndex := map[keyOp]int{}
	for _, it := range all {
		if it.failure != nil || it.op.verb == "" {
			continue
		}
		i, known := groupIndex[it.op]
		if !known {
			i = len(groups)
			groupIndex[it.op] = i
			groups = append(groups, nil)
		}
		groups[i] = append(groups[i], it)
	}

	// Send the groups concurrently. Each group shrinks to the items that must be sent individually.
	batch.Run(len(groups), batch.Concurrency, func(i int) bool {
		groups[i] = q.sendInBatches(ctx, groups[i])
		return true
	})
	q.sendIndividually(ctx, slices.Concat(groups...))
}

// sendInBatches sends items with the same keyOp in as few requests as their size allows. It returns the items that must
// be sent individually.
func (q *request) sendInBatches(ctx context.Context, rest items) (unprocessed items) {
	for len(rest) > 1 {
		inputs := rest.firstInputs()
		if len(inputs) < 2 { // the next two items are too large for one batch
			unprocessed = append(unprocessed, rest[0])
			rest = rest[1:]
			continue
		}
		version, results, err := q.server.custodian.UseBatch(ctx, q.operation(rest[0].op), inputs)
		if err != nil {
			failed := q.explainKeyOpError(ctx, rest[0].op, err)
			rest.each(func(*item) error { return failed })
			return unprocessed
		}
		for i, result := range results {
			it := rest[i]
			if result.Error == nil {
				it.output, it.op.version = result.Output, version
				continue
			}
			if r := translate(result.Error); r.unapproved || r.status >= http.StatusInternalServerError {
				// The item needs approvals, or hit a server error. Retry it individually: unlike a batch, an
				// individual request waits for approvals and fails over to other nodes.
				unprocessed = append(unprocessed, it)
			} else {
				it.failure = q.explainKeyOpError(ctx, it.op, result.Error)
			}
		}
		rest = rest[len(results):]
		if len(results) != len(inputs) {
			break // the custodian did not attempt the remaining items
		}
	}
	return append(unprocessed, rest...)
}

// firstInputs returns the inputs of as many leading items as fit into [api.MaxMessage] bytes.
func (all items) firstInputs() []api.Item {
	inputs, size := make([]api.Item, 0, len(all)), 0
	for _, it := range all {
		size += len(it.input.Input) + len(it.input.Additional)
		if size > api.MaxMessage {
			break
		}
		inputs = append(inputs, it.input)
	}
	return inputs
}

// sendIndividually makes a separate call for each item, several at a time.
//
// A circuit breaker prevents every item from waiting for the same outage or rate limit. It counts systemic failures,
// which are caused by the key, the client or the cluster rather than by an item's input. After maxFailures of them with
// no success in between, further items fail without a call.
//
// Failures are counted per key version, because one version's devices can be unavailable while another's still respond.
func (q *request) sendIndividually(ctx context.Context, all items) {
	const maxFailures = batch.Concurrency
	var mu sync.Mutex
	failures := map[uint32][]*refusal{} // the systemic failures of each version since its last success
	batch.Run(len(all), batch.Concurrency, func(i int) bool {
		it := all[i]
		op := it.op // a copy, because an encryption overwrites the version
		mu.Lock()
		recent := failures[op.version]
		mu.Unlock()
		if len(recent) >= maxFailures {
			it.failure = recent[0]
			return true
		}

		if err := q.callCustodian(ctx, it); err != nil {
			it.failure = q.explainKeyOpError(ctx, op, err)
		}

		mu.Lock()
		defer mu.Unlock()
		if it.failure == nil {
			delete(failures, op.version)
		} else if it.failure.isSystemic() && !it.failure.unapproved { // each item has its own approvals
			failures[op.version] = append(failures[op.version], it.failure)
		}
		return true
	})
}

// callCustodian performs the key operation of a single item and stores its output.
func (q *request) callCustodian(ctx context.Context, it *item) (err error) {
	backend, op, in := q.server.custodian, q.operation(it.op), it.input
	switch op.Verb {
	case api.VerbEncrypt:
		var resp api.EncryptResponse
		resp, err = backend.Encrypt(ctx, op.Key, in.Input, in.Additional)
		it.output, it.op.version = resp.Ciphertext, resp.Version
	case api.VerbDecrypt:
		it.output, err = backend.Decrypt(ctx, op.Key, in.Input, in.Additional)
	case api.VerbMAC:
		it.output, err = backend.HMAC(ctx, op.Key, op.Hash, in.Input)
	case api.VerbSign:
		var options crypto.SignerOpts = op.Hash
		if op.PSS {
			options = &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: op.Hash}
		}
		if !q.fields.flag("prehashed") {
			// Attach the message, so that approvers can read what is being signed.
			ctx = tobesigned.WithSource(ctx, func() []byte { return it.data("input") })
		}
		it.output, err = backend.Sign(ctx, op.Key, in.Input, options)
	}
	return err
}

// explainKeyOpError converts the error of a key operation into a refusal. For a decryption, it mentions
// min_decryption_version if that setting excludes the version.
func (q *request) explainKeyOpError(ctx context.Context, op keyOp, err error) *refusal {
	explained := q.server.explain(ctx, err, op.verb, q.keyName)
	if op.verb == api.VerbDecrypt && errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
		if key, err := q.keyFor(op.version); err == nil {
			explained = explainIfTooOld(explained, key, op.version)
		}
	}
	return refusalOf(explained)
}
