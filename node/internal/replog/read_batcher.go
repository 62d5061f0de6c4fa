package replog

import (
	"context"
	"sync"
	"time"
)

// A readBatcher lets concurrent linearizable reads share one fetch of the read index, which is the
// log index that a member must have applied before it serves the read. A fetch normally costs a
// network round trip.
//
// A read must not use the result of a fetch that began before the read arrived, because that index
// may omit a write that was acknowledged in between. A read that finds a fetch in progress therefore
// joins the next batch. The batch starts its own fetch when a fetch in progress finishes, or after
// maxBatchDelay at the latest. A read that is alone fetches immediately.
type readBatcher struct {
	fetch func(context.Context) (uint64, error) // obtains a read index from the leader

	mu       sync.Mutex // guards the following fields, and readBatch.waiters
	inFlight int        // the number of fetches in progress
	next     *readBatch // the batch that reads can still join, or nil
}

// A readBatch is a group of reads that share one fetch.
type readBatch struct {
	run     func()             // performs the fetch; called by timer, or earlier by finishFetch
	timer   *time.Timer        // fires after maxBatchDelay
	waiters int                // the number of reads that are still waiting
	cancel  context.CancelFunc // cancels the fetch
	done    chan struct{}      // closed when index and err are set
	index   uint64
	err     error
}

// readIndex returns the result of a fetch that began after readIndex was called. It stops waiting
// when ctx is done.
func (b *readBatcher) readIndex(ctx context.Context) (uint64, error) {
	batch := b.joinNextBatch()
	if batch == nil { // this read is alone, and performs its own fetch
		defer b.finishFetch()
		return b.fetch(ctx)
	}
	defer b.leaveBatch(batch)
	select {
	case <-batch.done:
		return batch.index, batch.err
	case <-ctx.Done():
		return 0, context.Cause(ctx)
	}
}

// joinNextBatch adds the caller to the next batch, which it creates if necessary, and returns that
// batch. The caller must later call leaveBatch.
//
// If there is neither a batch nor a fetch in progress, it returns nil. The caller then counts as a
// fetch in progress, and must perform that fetch and call finishFetch.
func (b *readBatcher) joinNextBatch() *readBatch {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.next == nil {
		if b.inFlight == 0 {
			b.inFlight++
			return nil
		}
		// The fetch serves several reads, so it must not depend on the context of any one of them.
		ctx, cancel := context.WithCancel(context.Background())
		batch := &readBatch{cancel: cancel, done: make(chan struct{})}
		batch.run = func() { b.runBatch(ctx, batch) }
		batch.timer = time.AfterFunc(maxBatchDelay, batch.run)
		b.next = batch
	}
	b.next.waiters++
	return b.next
}

// runBatch performs the fetch for batch, and wakes the reads that are waiting for it.
func (b *readBatcher) runBatch(ctx context.Context, batch *readBatch) {
	b.mu.Lock()
	b.inFlight++
	b.detachLocked(batch) // no read may join once the fetch has begun
	b.mu.Unlock()

	batch.index, batch.err = b.fetch(ctx)
	b.finishFetch()
	close(batch.done)
}

// finishFetch records the end of a fetch. It starts the next batch, if there is one and its timer
// has not already done so.
func (b *readBatcher) finishFetch() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.inFlight--
	if b.next == nil {
		return
	}
	if stopped := b.next.timer.Stop(); stopped {
		go b.next.run()
	}
}

// leaveBatch records that a read is no longer waiting for batch. When the last read leaves, the
// batch is cancelled, whether or not its fetch has begun.
func (b *readBatcher) leaveBatch(batch *readBatch) {
	b.mu.Lock()
	defer b.mu.Unlock()
	batch.waiters--
	if batch.waiters == 0 {
		b.detachLocked(batch)
		batch.timer.Stop()
		batch.cancel()
	}
}

// detachLocked prevents further reads from joining batch. The caller must hold b.mu.
func (b *readBatcher) detachLocked(batch *readBatch) {
	if b.next == batch {
		b.next = nil
	}
}
