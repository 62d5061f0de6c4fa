// Package approvalwait lets a call notify the layers above it, through its context, that it is waiting for people to
// approve an operation.
//
// Such a wait can last for hours, and only the original caller decides whether to wait. A timeout in an intermediate
// layer must not cut the wait short. Such layers therefore use [WithTimeout] instead of [context.WithTimeout], and
// the waiting code calls [Begin].
package approvalwait

import (
	"context"
	"sync"
	"time"
)

// observerKey is the context key of the function that [Begin] calls. That function starts a wait and returns the
// function that ends it. It hides the parent context's value, so it must notify the parent's observers itself.
type observerKey struct{}

// WithObserver returns a copy of ctx with an additional observer. Each [Begin] on the returned context calls begin,
// and the function that begin returns is called when that wait ends. The existing observers of ctx are still
// notified. Waits may overlap.
func WithObserver(ctx context.Context, begin func() (end func())) context.Context {
	return context.WithValue(ctx, observerKey{}, func() func() {
		endOuter := Begin(ctx)
		endInner := begin()
		return func() {
			endInner()
			endOuter()
		}
	})
}

// Begin notifies the observers of ctx that a wait for approvals has started. The caller must call end exactly once,
// when the wait is over.
func Begin(ctx context.Context) (end func()) {
	if begin, ok := ctx.Value(observerKey{}).(func() func()); ok {
		return begin()
	}
	return func() {}
}

// pauseKey is the context key of the function that [PauseTimeouts] calls.
type pauseKey struct{}

// PauseTimeouts suspends every [WithTimeout] timer that applies to ctx until resume is called. Unlike [Begin], it
// does not notify observers. Use it when waiting for a person to do something other than approve, such as to touch
// a security key.
func PauseTimeouts(ctx context.Context) (resume func()) {
	if pause, ok := ctx.Value(pauseKey{}).(func() func()); ok {
		return pause()
	}
	return func() {}
}

// WithTimeout is like [context.WithTimeout], except that [Begin] and [PauseTimeouts] suspend its timer. When the last
// pause ends, the timer restarts with the full limit. The expiry time is therefore unknown, and the context's
// Deadline method reports only the deadline of parent.
func WithTimeout(parent context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	inner, cancel := context.WithCancelCause(parent)
	t := &timeoutContext{Context: inner, limit: limit, done: make(chan struct{})}
	t.timer = time.AfterFunc(limit, func() { cancel(context.DeadlineExceeded) })
	context.AfterFunc(inner, t.finish)
	if inner.Err() != nil {
		t.finish() // AfterFunc is asynchronous, but the context must already be done when it is returned
	}

	// Register the timer with both PauseTimeouts and Begin.
	pausable := context.WithValue(t, pauseKey{}, func() func() {
		resumeOuter := PauseTimeouts(parent)
		resumeInner := t.pause()
		return func() {
			resumeInner()
			resumeOuter()
		}
	})
	return WithObserver(pausable, t.pause), func() {
		cancel(nil)
		t.finish()
	}
}

// timeoutContext implements [WithTimeout]. Its timer cancels the embedded context, whose Err is therefore
// context.Canceled even after a timeout. timeoutContext reports context.DeadlineExceeded in that case.
//
// It needs its own done channel for derived contexts to see that error too: package context bypasses the Err method
// of a wrapper whose Done method returns the embedded context's channel.
type timeoutContext struct {
	context.Context
	limit time.Duration
	timer *time.Timer
	done  chan struct{}

	mu     sync.Mutex
	pauses int // number of pauses in progress
	err    error
}

// Done implements context.Context.
func (t *timeoutContext) Done() <-chan struct{} { return t.done }

// Err implements context.Context.
func (t *timeoutContext) Err() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.err
}

// finish records the error and closes t.done. The embedded context must already be done. finish is idempotent.
func (t *timeoutContext) finish() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.err != nil {
		return
	}
	t.err = t.Context.Err()
	if context.Cause(t.Context) == context.DeadlineExceeded {
		t.err = context.DeadlineExceeded
	}
	t.timer.Stop()
	close(t.done)
}

// pause stops the timer. The timer restarts once every pause has been resumed, unless the context is done by then.
func (t *timeoutContext) pause() (resume func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pauses++
	t.timer.Stop()
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.pauses--
		if t.pauses == 0 && t.err == nil {
			t.timer.Reset(t.limit)
		}
	}
}
