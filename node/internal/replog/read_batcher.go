package replog

import (
	"context"
	"sync"
	"time"
)

// readBatcher lets concurrent reads share one request for the read index. A read never takes the answer to a request
// that began before it arrived. It waits for that request to end, but for maxBatchDelay at most, and shares the next one.
type readBatcher struct {
	fetch func(context.Context) (uint64, error)

	mu       sync.Mutex
	inFlight int        // requests in progress
	next     *readBatch // has not begun; nil if no read waits
}

// readBatch is one request for several reads.
type readBatch struct {
	run     func()
	timer   *time.Timer // calls run
	waiters int         // that still wait; the last one cancels it
	cancel  context.CancelFunc
	done    chan struct{} // closed when index and err are set
	index   uint64
	err     error
}

func (s *readBatcher) readIndex(ctx context.Context) (uint64, error) {
	read := s.joinNextBatch()
	if read == nil {
		defer s.finishFetch()
		return s.fetch(ctx)
	}
	defer s.leaveBatch(read)
	select {
	case <-read.done:
		return read.index, read.err
	case <-ctx.Done():
		return 0, context.Cause(ctx)
	}
}

// joinNextBatch returns the next request, or nil if the caller is alone and makes its own.
func (s *readBatcher) joinNextBatch() *readBatch {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		if s.inFlight == 0 {
			s.inFlight++
			return nil
		}
		ctx, cancel := context.WithCancel(context.Background())
		read := &readBatch{cancel: cancel, done: make(chan struct{})}
		read.run = func() { s.runBatch(ctx, read) }
		read.timer = time.AfterFunc(maxBatchDelay, read.run)
		s.next = read
	}
	s.next.waiters++
	return s.next
}

func (s *readBatcher) runBatch(ctx context.Context, read *readBatch) {
	s.mu.Lock()
	s.inFlight++
	s.detachLocked(read) // before it begins
	s.mu.Unlock()
	read.index, read.err = s.fetch(ctx)
	s.finishFetch()
	close(read.done)
}

func (s *readBatcher) finishFetch() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.inFlight--; s.next != nil && s.next.timer.Stop() {
		go s.next.run()
	}
}

func (s *readBatcher) leaveBatch(read *readBatch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if read.waiters--; read.waiters == 0 {
		s.detachLocked(read)
		read.timer.Stop()
		read.cancel()
	}
}

// detachLocked lets no more reads join a request. The caller holds mu.
func (s *readBatcher) detachLocked(read *readBatch) {
	if s.next == read {
		s.next = nil
	}
}
