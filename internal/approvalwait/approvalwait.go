// Package approvalwait tells the layers above a call when it waits for approvals.
//
// Such a wait may last for hours, and only its caller decides whether there is one. A layer in
// between that limits the time of a call must not end it. So that layer uses [WithTimeout] instead of
// context.WithTimeout, and the code that waits calls [Begin].
package approvalwait

import (
	"context"
	"sync"
	"time"
)

type observerKey struct{}

// WithObserver returns a context under which begin is called when a wait begins, and its result when the
// wait ends. Waits may overlap.
func WithObserver(ctx context.Context, begin func() (end func())) context.Context {
	return context.WithValue(ctx, observerKey{}, func() func() {
		endOuter, endInner := Begin(ctx), begin()
		return func() {
			endInner()
			endOuter()
		}
	})
}

// Begin says that a call under ctx waits for approvals, until end is called.
func Begin(ctx context.Context) (end func()) {
	if begin, ok := ctx.Value(observerKey{}).(func() func()); ok {
		return begin()
	}
	return func() {}
}

type pauseKey struct{}

// PauseTimeouts stops the time of each [WithTimeout] above ctx until resume is called, and tells no watcher. It is for a wait for a
// person that is no wait for approvals, such as for the touch of a key.
func PauseTimeouts(ctx context.Context) (resume func()) {
	if pause, ok := ctx.Value(pauseKey{}).(func() func()); ok {
		return pause()
	}
	return func() {}
}

// WithTimeout is context.WithTimeout, except that the time does not run during a wait for approvals, and
// begins again after it. So the context has no deadline of its own.
func WithTimeout(parent context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	inner, cancel := context.WithCancelCause(parent)
	t := &timeoutContext{Context: inner, limit: limit, done: make(chan struct{})}
	t.timer = time.AfterFunc(limit, func() { cancel(context.DeadlineExceeded) })
	context.AfterFunc(inner, t.finish)
	if inner.Err() != nil {
		t.finish()
	}
	pausable := context.WithValue(t, pauseKey{}, func() func() {
		resumeOuter, resumeInner := PauseTimeouts(parent), t.pause()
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

// timeoutContext has a channel of its own, so that contexts below it take their error from Err.
type timeoutContext struct {
	context.Context
	limit time.Duration
	timer *time.Timer
	done  chan struct{}

	mu     sync.Mutex
	pauses int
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

func (t *timeoutContext) finish() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.err != nil {
		return
	}
	if t.err = t.Context.Err(); context.Cause(t.Context) == context.DeadlineExceeded {
		t.err = context.DeadlineExceeded
	}
	t.timer.Stop()
	close(t.done)
}

func (t *timeoutContext) pause() (resume func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pauses++
	t.timer.Stop()
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.pauses--; t.pauses == 0 && t.err == nil {
			t.timer.Reset(t.limit)
		}
	}
}
