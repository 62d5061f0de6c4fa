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
	// batchThreshold is how many signatures of one kind must be under way before further calls are
	// gathered. Two callers gain nothing from it. With more callers, one batch at a time is
	// cheaper than two small ones. See BenchmarkCompare/batch.
	batchThreshold = 2
	// maxBatchDelay is the longest time that a call waits to be joined with others.
	maxBatchDelay = 10 * time.Millisecond
	// maxBatchBytes is how many bytes of inputs one request may have. 1,000 digests fit, and the
	// body stays far below api.MaxBody.
	maxBatchBytes = 64 << 10
	// A node is fast if a request takes at most fastRequestTime, plus fastSignatureTime for each
	// signature that was under way with it.
	fastRequestTime   = 5 * time.Millisecond
	fastSignatureTime = 500 * time.Microsecond
)

// signKind is what calls must have in common to share a request.
type signKind struct{ hash, scheme string }

// batcherSet has the batchers of one key.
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

// batcher joins calls of one kind while they come faster than requests are answered, as a
// database makes them at its commits. Nearly all that a node spends on a call, apart from the
// signature itself, is spent for each request and not for each signature.
type batcher struct {
	client *Client
	key    string
	kind   signKind

	mu       sync.Mutex
	fast     bool     // whether the node was fast at its last answer
	inFlight int      // number of signatures
	waiting  []*batch // batches that are not sent yet; only the last one is not full
}

// batch has the calls that share one request.
type batch struct {
	ctx    context.Context // ends when no caller waits any more
	cancel context.CancelFunc
	timer  *time.Timer
	done   chan struct{}

	inputs   [][]byte // nil where the caller stopped waiting before the batch was sent
	bytes    int
	callers  int
	sent     bool
	inFlight int // how many signatures were under way when it was sent, with its own

	// The outcome; valid once ended is closed.
	signatures [][]byte // in the order of inputs
	err        error
	unbatched  bool // each caller sends a request of its own
}

// sign signs one input, by a request of its own or in a batch.
func (b *batcher) sign(ctx context.Context, input []byte) ([]byte, error) {
	if contextApproval(ctx) != nil { // a joint request could not give this caller's reason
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
		return nil, fmt.Errorf("client: sign: %d signatures for %d inputs", len(response.Signatures), len(inputs))
	}
	return response.Signatures, nil
}

// join puts an input into a batch, as its i-th. It returns a nil batch where the input gets
// a request of its own; among is then how many signatures are under way. An input that cannot
// be a digest is always sent alone: a node would refuse it with the whole batch, and the rest
// would be signed twice.
func (b *batcher) join(input []byte) (joined *batch, i, inFlight int) {
	hash, _ := api.HashNamed(b.kind.hash)
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.fast || b.inFlight < batchThreshold || len(input) > maxBatchBytes || hash != 0 && len(input) != hash.Size() {
		return nil, 0, b.addInFlightLocked(1)
	}
	last := len(b.waiting) - 1
	if last < 0 || len(b.waiting[last].inputs) == api.MaxInputs || b.waiting[last].bytes+len(input) > maxBatchBytes {
		b.waiting = append(b.waiting, b.newBatch())
		last++
	}
	joined = b.waiting[last]
	// A copy, because the caller may stop waiting and reuse the slice. It is never nil.
	joined.inputs = append(joined.inputs, append([]byte{}, input...))
	joined.bytes += len(input)
	joined.callers++
	return joined, len(joined.inputs) - 1, 0
}

// addInFlightLocked counts the signatures of a new request, and returns how many are under way.
func (b *batcher) addInFlightLocked(signatures int) int {
	b.inFlight += signatures
	return b.inFlight
}

func (b *batcher) newBatch() *batch {
	joined := &batch{done: make(chan struct{})}
	joined.ctx, joined.cancel = context.WithCancel(context.Background())
	joined.timer = time.AfterFunc(maxBatchDelay, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.dissolveLocked(joined)
	})
	return joined
}

// dissolveLocked makes the callers of a batch send requests of their own, unless the batch was
// sent.
func (b *batcher) dissolveLocked(joined *batch) {
	if i := slices.Index(b.waiting, joined); i >= 0 {
		b.waiting = slices.Delete(b.waiting, i, i+1)
		joined.timer.Stop()
		joined.cancel()
		joined.unbatched = true
		close(joined.done)
	}
}

// leave takes a caller out of a batch. When the last caller leaves, the batch ends.
func (b *batcher) leave(joined *batch, i int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	joined.callers--
	if !joined.sent {
		joined.inputs[i] = nil
	}
	if joined.callers == 0 {
		joined.cancel()
		b.dissolveLocked(joined)
	}
}

// finishRequest records how long a request for this many signatures took, with among under way. It
// then sends what has gathered meanwhile.
func (b *batcher) finishRequest(signatures, inFlight int, elapsed time.Duration, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.inFlight -= signatures
	if elapsed > fastRequestTime+time.Duration(inFlight)*fastSignatureTime {
		b.fast = false
	} else if err == nil {
		b.fast = true
	}
	for len(b.waiting) > 0 {
		switch first := b.waiting[0]; {
		case !b.fast:
			b.dissolveLocked(first)
		case b.inFlight < batchThreshold:
			b.waiting = slices.Delete(b.waiting, 0, 1)
			first.timer.Stop()
			first.sent = true
			first.inFlight = b.addInFlightLocked(first.callers)
			go b.send(first)
		default:
			return
		}
	}
}

// send sends a batch. If the node refuses it, the reason may be a single input, so each
// caller sends a request of its own.
func (b *batcher) send(joined *batch) {
	defer joined.cancel()
	var inputs [][]byte
	var positions []int
	for i, input := range joined.inputs {
		if input != nil {
			inputs, positions = append(inputs, input), append(positions, i)
		}
	}
	began := time.Now()
	approval := b.client.approval
	approval.Wait = false // each caller waits for its own
	signatures, err := b.requestSignatures(WithApproval(joined.ctx, approval), inputs)
	b.finishRequest(len(inputs), joined.inFlight, time.Since(began), err)
	joined.signatures, joined.err = make([][]byte, len(joined.inputs)), err
	for i, signature := range signatures {
		joined.signatures[positions[i]] = signature
	}
	var apiErr *api.Error
	joined.unbatched = errors.As(err, &apiErr) && !isRetryable(apiErr.Code) && !isNodeFailure(apiErr.Code)
	close(joined.done)
}
