package replog

import (
	"context"
	"sync"
	"time"
)

// sharedReads lets concurrent reads share one request for the read index. A read never takes the answer to a request
// that began before it arrived. It waits for that request to end, but for maxGather at most, and shares the next one.
type sharedReads struct {
	ask func(context.Context) (uint64, error)

	mu     sync.Mutex
	asking int         // requests in progress
	next   *sharedRead // has not begun; nil if no read waits
}

// sharedRead is one request for several reads.
type sharedRead struct {
	run     func()
	timer   *time.Timer // calls run
	readers int         // that still wait; the last one cancels it
	cancel  context.CancelFunc
	done    chan struct{} // closed when index and err are set
	index   uint64
	err     error
}

func (s *sharedReads) index(ctx context.Context) (uint64, error) {
	read := s.join()
	if read == nil {
		defer s.ended()
		return s.ask(ctx)
	}
	defer s.leave(read)
	select {
	case <-read.done:
		return read.index, read.err
	case <-ctx.Done():
		return 0, context.Cause(ctx)
	}
}

// join returns the next request, or nil if the caller is alone and makes its own.
func (s *sharedReads) join() *sharedRead {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		if s.asking == 0 {
			s.asking++
			return nil
		}
		ctx, cancel := context.WithCancel(context.Background())
		read := &sharedRead{cancel: cancel, done: make(chan struct{})}
		read.run = func() { s.run(ctx, read) }
		read.timer = time.AfterFunc(maxGather, read.run)
		s.next = read
	}
	s.next.readers++
	return s.next
}

func (s *sharedReads) run(ctx context.Context, read *sharedRead) {
	s.mu.Lock()
	s.asking++
	s.detach(read) // before it begins
	s.mu.Unlock()
	read.index, read.err = s.ask(ctx)
	s.ended()
	close(read.done)
}

func (s *sharedReads) ended() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.asking--; s.next != nil && s.next.timer.Stop() {
		go s.next.run()
	}
}

func (s *sharedReads) leave(read *sharedRead) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if read.readers--; read.readers == 0 {
		s.detach(read)
		read.timer.Stop()
		read.cancel()
	}
}

// detach lets no more reads join a request. The caller holds mu.
func (s *sharedReads) detach(read *sharedRead) {
	if s.next == read {
		s.next = nil
	}
}
