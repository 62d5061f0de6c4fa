// Package wait provides a node's synchronisation primitives: a [Sleep] and a [Lock] that honour a context, a [Signal]
// that wakes any number of waiters, and a [Gate] that counts requests in progress.
package wait

import (
	"context"
	"sync"
	"time"
)

// MinDelay is the duration to use for a timer that should fire immediately. It is not zero, because Go 1.26's race
// detector crashes if goroutines in a testing/synctest bubble use zero-duration timers concurrently: those timers
// share one race detector context.
const MinDelay = time.Nanosecond

// Sleep waits for d and returns true. It returns false if ctx is done first.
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

// AfterAligned is like [time.After], but rounds the expiry time down to a whole second, or to a multiple of d if d is
// less than a second. Periodic tasks then share one wake-up of the process, which costs more than most of the tasks.
func AfterAligned(d time.Duration) <-chan time.Time {
	now := time.Now()
	return time.After(now.Add(d).Truncate(min(d, time.Second)).Sub(now))
}

// Lock is a mutex whose acquisition can be cancelled through a context. Create one with [NewLock].
type Lock chan struct{}

// NewLock returns an unlocked Lock.
func NewLock() Lock { return make(Lock, 1) }

// Acquire blocks until it holds the lock. If ctx is done first, it returns context.Cause(ctx) without the lock.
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

// Signal notifies any number of waiters of a change. To avoid missing a change, a waiter must call [Signal.Next]
// first, then check its condition, and then wait on the channel. The zero value is ready to use.
type Signal struct {
	mu sync.Mutex
	ch chan struct{}
}

// Next returns a channel that the next call to [Signal.Broadcast] closes.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch == nil {
		s.ch = make(chan struct{})
	}
	return s.ch
}

// Broadcast wakes all goroutines that are waiting on a channel from [Signal.Next].
func (s *Signal) Broadcast() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch != nil {
		close(s.ch)
		s.ch = nil
	}
}

// Gate counts requests in progress, so that a shutdown can reject new requests and wait for the others. For example,
// Raft never completes the futures that are still queued when it shuts down, so the callers that wait for them must
// finish first. The zero value is an open gate.
type Gate struct {
	mu     sync.Mutex
	closed bool
	active int           // number of requests between Enter and Leave
	empty  chan struct{} // closed when active reaches zero; created on demand by AwaitEmpty
}

// Enter registers a request and returns true, unless the gate is closed. If it returns true, the caller must call
// [Gate.Leave] when the request completes.
func (g *Gate) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.active++
	return true
}

// Leave records the completion of a request that [Gate.Enter] registered.
func (g *Gate) Leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.active--
	if g.active == 0 && g.empty != nil {
		close(g.empty)
		g.empty = nil
	}
}

// Close rejects new requests, and waits until no request is in progress or ctx is done.
func (g *Gate) Close(ctx context.Context) {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.AwaitEmpty(ctx)
}

// AwaitEmpty waits until no request is in progress or ctx is done. It does not close the gate.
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
