package httpapi

import (
	"context"
	"sync"
	"time"
)

// A requestContext is a lazy form of [context.WithDeadline]. It is done when its parent is done, when
// the deadline passes, or when close is called.
//
// Starting a timer and registering with the parent would cost a request more than looking up a key. Both
// are therefore deferred until the first call to Done, which most requests never make.
type requestContext struct {
	context.Context // the parent, which is cancelled when the connection closes
	deadline        time.Time

	mu     sync.Mutex
	timed  context.Context    // nil until the first call to Done
	cancel context.CancelFunc // cancels timed
	closed bool
	err    error // the first non-nil result of Err, which later calls must repeat
}

func newRequestContext(parent context.Context, deadline time.Time) *requestContext {
	return &requestContext{Context: parent, deadline: deadline}
}

// Deadline implements context.Context.
func (c *requestContext) Deadline() (time.Time, bool) { return c.deadline, true }

// Done implements context.Context.
func (c *requestContext) Done() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.timed == nil {
		c.timed, c.cancel = context.WithDeadline(c.Context, c.deadline)
		if c.closed {
			c.cancel()
		}
	}
	return c.timed.Done()
}

// Err implements context.Context.
func (c *requestContext) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.err != nil:
	case c.timed != nil:
		c.err = c.timed.Err()
	case c.closed:
		c.err = context.Canceled
	case c.Context.Err() != nil:
		c.err = c.Context.Err()
	case !time.Now().Before(c.deadline):
		c.err = context.DeadlineExceeded
	}
	return c.err
}

// close cancels the context and releases its timer, if it has one.
func (c *requestContext) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	if c.cancel != nil {
		c.cancel()
	}
}
