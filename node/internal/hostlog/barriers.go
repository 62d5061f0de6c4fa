package hostlog

import (
	"context"
	"sync"
	"time"
)

// barrierBatcher makes one barrier serve all callers that asked before it began.
type barrierBatcher struct {
	mu       sync.Mutex
	lastDone chan struct{} // closed when the newest barrier has ended; nil: there was none
	next     *barrier      // has not begun yet; nil if no caller waits for one
}

type barrier struct {
	done chan struct{}
	err  error
}

// barrierTimeout bounds a barrier. The context of one caller cannot, since the barrier serves others
// too.
const barrierTimeout = 5 * time.Second

func (b *barrierBatcher) wait(ctx context.Context, run func(context.Context) error) error {
	b.mu.Lock()
	pending := b.next
	if pending == nil {
		pending = &barrier{done: make(chan struct{})}
		b.next = pending
		go b.run(pending, b.lastDone, run)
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

func (b *barrierBatcher) run(pending *barrier, previousDone <-chan struct{}, run func(context.Context) error) {
	defer close(pending.done)
	if previousDone != nil {
		<-previousDone
	}
	b.mu.Lock()
	b.next = nil // later callers asked after it began
	b.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), barrierTimeout)
	defer cancel()
	pending.err = run(ctx)
}
