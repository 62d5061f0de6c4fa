package device

import (
	"context"
	"fmt"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
)

// CreationTracker are the keys that this process makes in the device: their objects are no orphans.
type CreationTracker struct {
	mu         sync.Mutex
	active     map[fsm.RequestID]*inFlightCreation
	unresolved map[fsm.RequestID]bool // begun by this process, and not committed as far as it knows; true: by an import
}

func newCreationTracker() *CreationTracker {
	return &CreationTracker{active: make(map[fsm.RequestID]*inFlightCreation), unresolved: make(map[fsm.RequestID]bool)}
}

// inFlightCreation is the creation of a key, while it is under way.
type inFlightCreation struct {
	done       chan struct{} // closed when it has ended
	committing bool          // the state may have the key before the slot table does
}

// isInFlight tells whether this process is making a key for the request.
func (c *CreationTracker) isInFlight(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.active[request]
	return ok
}

// WasAttempted reports whether this process has tried to make a key for the request, and does not know yet
// that it was committed.
func (c *CreationTracker) WasAttempted(request fsm.RequestID) bool {
	return c.isInFlight(request) || c.hasUnresolvedAttempt(request)
}

// Begin begins a creation. If the same request is under way already, because its caller hung up
// and asked again, Begin waits until that creation has ended.
func (c *CreationTracker) Begin(ctx context.Context, request fsm.RequestID) error {
	for {
		c.mu.Lock()
		first, busy := c.active[request]
		if !busy {
			c.active[request] = &inFlightCreation{done: make(chan struct{})}
		}
		c.mu.Unlock()
		if !busy {
			return nil
		}
		select {
		case <-first.done:
		case <-ctx.Done():
			return fmt.Errorf("the same request is still under way: %w", context.Cause(ctx))
		}
	}
}

// SetCommitting says whether a creation's object is about to become the residence of its key. If it is,
// the reconciler does not load the key from its blob as well.
func (c *CreationTracker) SetCommitting(request fsm.RequestID, arriving bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.active[request].committing = arriving
}

func (c *CreationTracker) isCommitting(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := c.active[request]
	return f != nil && f.committing
}

// RecordAttempt and Settled record which objects without a committed key this process itself made. Begun
// reports whether the object of an earlier try may become the key: this process has made a new key
// for it, and not imported one.
func (c *CreationTracker) RecordAttempt(request fsm.RequestID, imports bool) (continues bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	imported, again := c.unresolved[request]
	c.unresolved[request] = imported || imports
	return again && !imported && !imports
}

// MarkResolved forgets a request that Begun has noted.
func (c *CreationTracker) MarkResolved(request fsm.RequestID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.unresolved, request)
}

func (c *CreationTracker) hasUnresolvedAttempt(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.unresolved[request]
	return ok
}

// End says that the running attempt at a request has ended, and wakes those that wait for it.
func (c *CreationTracker) End(request fsm.RequestID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.active[request].done)
	delete(c.active, request)
}
