// Package wait has a node's means to wait: a sleep and a lock that honour a context, a signal for
// any number of waiters, and a gate that counts requests in progress.
package wait

import (
	"context"
	"sync"
	"time"
)

// MinDelay is for timers that fire immediately. Zero would do, but Go 1.26's race detector crashes
// if goroutines of a synctest bubble use such timers at the same time, since these timers then
// share one context.
const MinDelay = time.Nanosecond

// Sleep waits for d. It reports false if ctx ended first.
func Sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(max(d, MinDelay))
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// AfterAligned returns a channel that gets one value within d: at the last whole second, or at the next multiple of a shorter
// d. So periodic tasks share one wake-up of the process, which costs more than most of them do.
func AfterAligned(d time.Duration) <-chan time.Time {
	now := time.Now()
	return time.After(now.Add(d).Truncate(min(d, time.Second)).Sub(now))
}

// Lock is a mutex that can be awaited with a context.
type Lock chan struct{}

func NewLock() Lock { return make(Lock, 1) }

// Acquire waits for the lock. If ctx ends first, it returns the cause and does not hold the lock.
func (l Lock) Acquire(ctx context.Context) error {
	select {
	case l <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Release releases the lock, which the caller must hold.
func (l Lock) Release() { <-l }

// Signal tells any number of waiters that something changed. A waiter first calls Next, then
// checks the state, and then waits for the channel.
type Signal struct {
	mu sync.Mutex
	ch chan struct{}
}

// Next returns a channel that the next Fire closes.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch == nil {
		s.ch = make(chan struct{})
	}
	return s.ch
}

// Broadcast wakes all that wait on a channel from Next.
func (s *Signal) Broadcast() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch != nil {
		close(s.ch)
		s.ch = nil
	}
}

// Gate counts the futures that callers wait for. Raft forgets the futures in its queue when it is
// shut down, so all callers must have left the gate before.
type Gate struct {
	mu     sync.Mutex
	closed bool
	active int
	empty  chan struct{} // closed when inside reaches zero; nil while no caller waits for that
}

// Enter counts the caller as inside, and must be followed by Leave. It returns false if the gate is closed.
func (g *Gate) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.active++
	return true
}

// Leave ends what a successful Enter began.
func (g *Gate) Leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.active--; g.active == 0 && g.empty != nil {
		close(g.empty)
		g.empty = nil
	}
}

// Close refuses new callers, and waits until those inside have left or ctx ends.
func (g *Gate) Close(ctx context.Context) {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.AwaitEmpty(ctx)
}

// AwaitEmpty waits until all callers have left or ctx ends.
func (g *Gate) AwaitEmpty(ctx context.Context) {
	g.mu.Lock()
	if g.active == 0 {
		g.mu.Unlock()
		return
	}
	if g.empty == nil {
		g.empty = make(chan struct{})
	}
	empty := g.empty
	g.mu.Unlock()
	select {
	case <-empty:
	case <-ctx.Done():
	}
}
