package hostlog

import (
	"context"
	"sync"
	"time"
)

// A barrierBatcher lets concurrent readers share a barrier, which is a check that the leader's state
// is current. It runs one barrier at a time. A barrier serves only the callers that arrived before
// it started, because it could miss an entry that a later caller must see.
type barrierBatcher struct {
	mu       sync.Mutex
	lastDone chan struct{} // closed when the most recently queued barrier completes; initially nil
	next     *barrier      // the barrier that is queued but has not started, if any
}

// A barrier holds the result of one run. err is valid once done is closed.
type barrier struct {
	done chan struct{}
	err  error
}

// barrierTimeout limits the duration of a barrier. A caller's context cannot be used for that,
// because the barrier is shared with other callers.
const barrierTimeout = 5 * time.Second

// wait waits for the next barrier to start and complete, and returns its result. If none is queued,
// wait queues one that calls check.
func (b *barrierBatcher) wait(ctx context.Context, check func(context.Context) error) error {
	b.mu.Lock()
	pending := b.next
	if pending == nil {
		pending = &barrier{done: make(chan struct{})}
		b.next = pending
		go b.run(pending, b.lastDone, check)
		b.lastDone = pending.done
	}
	b.mu.Unlock()
	select {
	case <-pending.done:
		return pending.err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// run waits for the previous barrier, if any, and then calls check and stores its result in pending.
func (b *barrierBatcher) run(pending *barrier, previousDone <-chan struct{}, check func(context.Context) error) {
	defer close(pending.done)
	if previousDone != nil {
		<-previousDone
	}
	b.mu.Lock()
	b.next = nil // callers that arrive from now on need a new barrier
	b.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), barrierTimeout)
	defer cancel()
	pending.err = check(ctx)
}
