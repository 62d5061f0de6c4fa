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
	// enough is how many signatures of one kind must be under way before further calls are
	// gathered. Two callers gain nothing from it. With more callers, one batch at a time is
	// cheaper than two small ones. See BenchmarkCompare/batch.
	enough = 2
	// maxGathering is the longest time that a call waits to be joined with others.
	maxGathering = 10 * time.Millisecond
	// maxBatch is how many bytes of inputs one request may have. 1,000 digests fit, and the
	// body stays far below api.MaxBody.
	maxBatch = 64 << 10
	// A node is fast if a request takes at most soonAnswered, plus soonSigned for each
	// signature that was under way with it.
	soonAnswered = 5 * time.Millisecond
	soonSigned   = 500 * time.Microsecond
)

// signKind is what calls must have in common to share a request.
type signKind struct{ hash, scheme string }

// batches has the batchers of one key.
type batches struct {
	mu    sync.Mutex
	kinds map[signKind]*batcher
}

func (b *batches) of(client *Client, key string, kind signKind) *batcher {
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
	underWay int      // number of signatures
	waiting  []*batch // batches that are not sent yet; only the last one is not full
}

// batch has the calls that share one request.
type batch struct {
	ctx    context.Context // ends when no caller waits any more
	cancel context.CancelFunc
	late   *time.Timer
	ended  chan struct{}

	inputs  [][]byte // nil where the caller stopped waiting before the batch was sent
	bytes   int
	callers int
	sent    bool
	among   int // how many signatures were under way when it was sent, with its own

	// The outcome; valid once ended is closed.
	signatures [][]byte // in the order of inputs
	err        error
	singly     bool // each caller sends a request of its own
}

// sign signs one input, by a request of its own or in a batch.
func (b *batcher) sign(ctx context.Context, input []byte) ([]byte, error) {
	if ownApproval(ctx) != nil { // a joint request could not give this caller's reason
		return b.alone(ctx, input)
	}
	joined, i, among := b.enter(input)
	if joined == nil {
		began := time.Now()
		signature, err := b.alone(ctx, input)
		b.answered(1, among, time.Since(began), err)
		return signature, err
	}
	select {
	case <-joined.ended:
	case <-ctx.Done():
		b.leave(joined, i)
		return nil, fmt.Errorf("client: %s: %w", api.KeySign, ctx.Err())
	}
	switch {
	case joined.singly:
		return b.alone(ctx, input)
	case joined.err != nil:
		return nil, joined.err
	}
	return joined.signatures[i], nil
}

func (b *batcher) alone(ctx context.Context, input []byte) ([]byte, error) {
	signatures, err := b.ask(ctx, [][]byte{input})
	if err != nil {
		return nil, err
	}
	return signatures[0], nil
}

func (b *batcher) ask(ctx context.Context, inputs [][]byte) ([][]byte, error) {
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

// enter puts an input into a batch, as its i-th. It returns a nil batch where the input gets
// a request of its own; among is then how many signatures are under way. An input that cannot
// be a digest is always sent alone: a node would refuse it with the whole batch, and the rest
// would be signed twice.
func (b *batcher) enter(input []byte) (joined *batch, i, among int) {
	hash, _ := api.HashNamed(b.kind.hash)
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.fast || b.underWay < enough || len(input) > maxBatch || hash != 0 && len(input) != hash.Size() {
		return nil, 0, b.begin(1)
	}
	last := len(b.waiting) - 1
	if last < 0 || len(b.waiting[last].inputs) == api.MaxInputs || b.waiting[last].bytes+len(input) > maxBatch {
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

// begin counts the signatures of a new request, and returns how many are under way.
func (b *batcher) begin(signatures int) int {
	b.underWay += signatures
	return b.underWay
}

func (b *batcher) newBatch() *batch {
	joined := &batch{ended: make(chan struct{})}
	joined.ctx, joined.cancel = context.WithCancel(context.Background())
	joined.late = time.AfterFunc(maxGathering, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.dissolve(joined)
	})
	return joined
}

// dissolve makes the callers of a batch send requests of their own, unless the batch was
// sent.
func (b *batcher) dissolve(joined *batch) {
	if i := slices.Index(b.waiting, joined); i >= 0 {
		b.waiting = slices.Delete(b.waiting, i, i+1)
		joined.late.Stop()
		joined.cancel()
		joined.singly = true
		close(joined.ended)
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
		b.dissolve(joined)
	}
}

// answered records how long a request for this many signatures took, with among under way. It
// then sends what has gathered meanwhile.
func (b *batcher) answered(signatures, among int, took time.Duration, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.underWay -= signatures
	if took > soonAnswered+time.Duration(among)*soonSigned {
		b.fast = false
	} else if err == nil {
		b.fast = true
	}
	for len(b.waiting) > 0 {
		switch first := b.waiting[0]; {
		case !b.fast:
			b.dissolve(first)
		case b.underWay < enough:
			b.waiting = slices.Delete(b.waiting, 0, 1)
			first.late.Stop()
			first.sent = true
			first.among = b.begin(first.callers)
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
	var of []int
	for i, input := range joined.inputs {
		if input != nil {
			inputs, of = append(inputs, input), append(of, i)
		}
	}
	began := time.Now()
	approval := b.client.approval
	approval.Wait = false // each caller waits for its own
	signatures, err := b.ask(WithApproval(joined.ctx, approval), inputs)
	b.answered(len(inputs), joined.among, time.Since(began), err)
	joined.signatures, joined.err = make([][]byte, len(joined.inputs)), err
	for i, signature := range signatures {
		joined.signatures[of[i]] = signature
	}
	var said *api.Error
	joined.singly = errors.As(err, &said) && !another(said.Code) && !ofOneNode(said.Code)
	close(joined.ended)
}
