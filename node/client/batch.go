package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// batchThreshold is how many signatures of one kind must be in flight before further calls are batched.
	// Two callers gain nothing from batching. With more callers, one batch at a time is cheaper than two
	// small ones. See BenchmarkCompare/batch.
	batchThreshold = 2
	// maxBatchDelay is how long a batch may wait to be sent. After that, its callers send separate requests.
	maxBatchDelay = 10 * time.Millisecond
	// maxBatchBytes limits the total size of the inputs in a batch. 1,000 digests fit, and the
	// body stays far below api.MaxBody.
	maxBatchBytes = 64 << 10
	// A node counts as fast if a request takes at most fastRequestTime, plus fastSignatureTime for each
	// signature that was in flight when the request was sent.
	fastRequestTime   = 5 * time.Millisecond
	fastSignatureTime = 500 * time.Microsecond
)

// signKind is what calls must have in common to share a request.
type signKind struct{ hash, scheme string }

// batcherSet holds the batchers of one key, which it creates on demand.
type batcherSet struct {
	mu    sync.Mutex
	kinds map[signKind]*batcher
}

func (b *batcherSet) get(client *Client, key string, kind signKind) *batcher {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.kinds == nil {
		b.kinds = map[signKind]*batcher{}
	}
	if b.kinds[kind] == nil {
		b.kinds[kind] = &batcher{client: client, key: key, kind: kind}
	}
	return b.kinds[kind]
}

// batcher combines signing calls of one kind into one request while they arrive faster than the node
// responds, like group commit in a database. Apart from the signature itself, nearly all of a node's cost
// is per request and not per signature.
//
// A batch is sent when an earlier request completes. If none completes within maxBatchDelay, or the node has become
// slow, the batch is dissolved: each of its callers sends a separate request instead.
type batcher struct {
	client *Client
	key    string
	kind   signKind

	mu         sync.Mutex
	nodeIsFast bool     // set by a fast success and cleared by a slow request; batching requires it
	inFlight   int      // the number of signatures in outstanding requests
	waiting    []*batch // unsent batches, oldest first; new inputs go into the last one
}

// batch holds the calls that share one request.
type batch struct {
	ctx    context.Context // cancelled when no caller is waiting any more
	cancel context.CancelFunc
	timer  *time.Timer // dissolves the batch after maxBatchDelay
	done   chan struct{}

	inputs         [][]byte // nil where the caller stopped waiting before the batch was sent
	bytes          int
	callers        int
	sent           bool
	inFlightAtSend int // the signatures in flight when the batch was sent, including its own

	// The remaining fields hold the result. They are valid once done is closed.
	signatures [][]byte // in the order of inputs
	err        error
	unbatched  bool // each caller must send a separate request
}

// sign signs one input, either in a separate request or as part of a batch.
func (b *batcher) sign(ctx context.Context, input []byte) ([]byte, error) {
	if ApprovalOf(ctx) != nil { // a batch could not carry the settings that this caller passed to WithApproval
		return b.signAlone(ctx, input)
	}
	if b.client.inProcess != nil { // there is no round trip to save
		return b.signAlone(ctx, input)
	}
	joined, i, inFlight := b.join(input)
	if joined == nil {
		began := time.Now()
		signature, err := b.signAlone(ctx, input)
		b.finishRequest(1, inFlight, time.Since(began), err)
		return signature, err
	}

	select {
	case <-joined.done:
	case <-ctx.Done():
		b.leave(joined, i)
		return nil, fmt.Errorf("client: %s: %w", api.KeySign, ctx.Err())
	}
	switch {
	case joined.unbatched:
		return b.signAlone(ctx, input)
	case joined.err != nil:
		return nil, joined.err
	}
	return joined.signatures[i], nil
}

func (b *batcher) signAlone(ctx context.Context, input []byte) ([]byte, error) {
	signatures, err := b.requestSignatures(ctx, [][]byte{input})
	if err != nil {
		return nil, err
	}
	return signatures[0], nil
}

func (b *batcher) requestSignatures(ctx context.Context, inputs [][]byte) ([][]byte, error) {
	request := api.SignRequest{Key: b.key, Inputs: inputs, Hash: b.kind.hash, Scheme: b.kind.scheme}
	var response api.SignResponse
	if _, err := b.client.Do(ctx, api.KeySign, request, &response); err != nil {
		return nil, err
	}
	if len(response.Signatures) != len(inputs) {
		return nil, fmt.Errorf("client: sign: invalid response: got %d signatures for %d inputs",
			len(response.Signatures), len(inputs))
	}
	return response.Signatures, nil
}

// join adds an input to a batch, and returns the batch and the input's index in it. If the input must be sent
// separately, join counts it as in flight, and returns a nil batch and the new count.
//
// A digest of the wrong length is never batched. It would make the node reject the whole batch, and the other
// inputs would be signed twice.
func (b *batcher) join(input []byte) (joined *batch, index, inFlight int) {
	hash, _ := api.HashNamed(b.kind.hash) // zero if the inputs are whole messages
	b.mu.Lock()
	defer b.mu.Unlock()
	worthBatching := b.nodeIsFast && b.inFlight >= batchThreshold
	wrongDigestLength := hash != 0 && len(input) != hash.Size()
	if !worthBatching || len(input) > maxBatchBytes || wrongDigestLength {
		b.inFlight++
		return nil, 0, b.inFlight
	}

	last := len(b.waiting) - 1
	if last < 0 || len(b.waiting[last].inputs) == api.MaxInputs || b.waiting[last].bytes+len(input) > maxBatchBytes {
		b.waiting = append(b.waiting, b.newBatch())
		last++
	}
	joined = b.waiting[last]
	// Copy the input, because the caller may stop waiting and reuse the slice. The copy must not be nil,
	// which marks a caller that has left.
	joined.inputs = append(joined.inputs, append([]byte{}, input...))
	joined.bytes += len(input)
	joined.callers++
	return joined, len(joined.inputs) - 1, 0
}

func (b *batcher) newBatch() *batch {
	group := &batch{done: make(chan struct{})}
	group.ctx, group.cancel = context.WithCancel(context.Background())
	group.timer = time.AfterFunc(maxBatchDelay, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.dissolveLocked(group)
	})
	return group
}

// dissolveLocked discards a waiting batch, so that its callers send separate requests. It does nothing if the
// batch has already been sent or dissolved. The caller must hold b.mu.
func (b *batcher) dissolveLocked(group *batch) {
	if i := slices.Index(b.waiting, group); i >= 0 {
		b.waiting = slices.Delete(b.waiting, i, i+1)
		group.timer.Stop()
		group.cancel()
		group.unbatched = true
		close(group.done)
	}
}

// leave removes the caller of input i from a batch. When the last caller leaves, the batch is cancelled.
func (b *batcher) leave(group *batch, i int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	group.callers--
	if !group.sent {
		group.inputs[i] = nil
	}
	if group.callers == 0 {
		group.cancel()
		b.dissolveLocked(group)
	}
}

// finishRequest records the completion of a request for the given number of signatures. inFlight is the value
// of b.inFlight when the request was sent. If the node is fast, finishRequest then sends waiting batches until
// batchThreshold is reached. Otherwise it dissolves them.
func (b *batcher) finishRequest(signatures, inFlight int, elapsed time.Duration, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.inFlight -= signatures
	if elapsed > fastRequestTime+time.Duration(inFlight)*fastSignatureTime {
		b.nodeIsFast = false
	} else if err == nil {
		b.nodeIsFast = true
	}

	for len(b.waiting) > 0 {
		switch first := b.waiting[0]; {
		case !b.nodeIsFast:
			b.dissolveLocked(first)
		case b.inFlight < batchThreshold:
			b.waiting = slices.Delete(b.waiting, 0, 1)
			first.timer.Stop()
			first.sent = true
			b.inFlight += first.callers
			first.inFlightAtSend = b.inFlight
			go b.send(first)
		default:
			return
		}
	}
}

// send sends a batch and wakes its callers. If the node rejects the request itself, a single input may be the
// cause, so each caller then retries separately.
func (b *batcher) send(group *batch) {
	defer group.cancel()
	var inputs [][]byte
	var positions []int // the index of each input in group.inputs
	for i, input := range group.inputs {
		if input != nil {
			inputs, positions = append(inputs, input), append(positions, i)
		}
	}

	began := time.Now()
	// If the key requires people to approve each operation, make the batch fail at once instead of waiting for them.
	// Each caller then retries separately, and waits for its own approval if the client is configured to.
	approval := b.client.approval
	approval.Wait = false
	signatures, err := b.requestSignatures(WithApproval(group.ctx, approval), inputs)
	b.finishRequest(len(inputs), group.inFlightAtSend, time.Since(began), err)

	group.signatures, group.err = make([][]byte, len(group.inputs)), err
	for i, signature := range signatures {
		group.signatures[positions[i]] = signature
	}
	var apiErr *api.Error
	group.unbatched = errors.As(err, &apiErr) && !isRetryable(apiErr.Code) && !isNodeFailure(apiErr.Code)
	close(group.done)
}
