package device

import (
	"context"
	"fmt"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
)

// Creations are the keys that this process makes in the device: their objects are no orphans.
type Creations struct {
	mu       sync.Mutex
	underWay map[fsm.RequestID]*creation
	made     map[fsm.RequestID]bool // begun by this process, and not committed as far as it knows; true: by an import
}

func newCreations() *Creations {
	return &Creations{underWay: make(map[fsm.RequestID]*creation), made: make(map[fsm.RequestID]bool)}
}

// creation is the creation of a key, while it is under way.
type creation struct {
	ended    chan struct{} // closed when it has ended
	arriving bool          // the state may have the key before the slot table does
}

// inFlight tells whether this process is making a key for the request.
func (c *Creations) inFlight(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.underWay[request]
	return ok
}

// Tried reports whether this process has tried to make a key for the request, and does not know yet
// that it was committed.
func (c *Creations) Tried(request fsm.RequestID) bool {
	return c.inFlight(request) || c.isOwn(request)
}

// Begin begins a creation. If the same request is under way already, because its caller hung up
// and asked again, Begin waits until that creation has ended.
func (c *Creations) Begin(ctx context.Context, request fsm.RequestID) error {
	for {
		c.mu.Lock()
		first, busy := c.underWay[request]
		if !busy {
			c.underWay[request] = &creation{ended: make(chan struct{})}
		}
		c.mu.Unlock()
		if !busy {
			return nil
		}
		select {
		case <-first.ended:
		case <-ctx.Done():
			return fmt.Errorf("the same request is still under way: %w", context.Cause(ctx))
		}
	}
}

// Arrives says whether a creation's object is about to become the residence of its key. If it is,
// the reconciler does not load the key from its blob as well.
func (c *Creations) Arrives(request fsm.RequestID, arriving bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.underWay[request].arriving = arriving
}

func (c *Creations) isArriving(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := c.underWay[request]
	return f != nil && f.arriving
}

// Begun and Settled record which objects without a committed key this process itself made. Begun
// reports whether the object of an earlier try may become the key: this process has made a new key
// for it, and not imported one.
func (c *Creations) Begun(request fsm.RequestID, imports bool) (continues bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	imported, again := c.made[request]
	c.made[request] = imported || imports
	return again && !imported && !imports
}

// Settled forgets a request that Begun has noted.
func (c *Creations) Settled(request fsm.RequestID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.made, request)
}

func (c *Creations) isOwn(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.made[request]
	return ok
}

// End says that the running attempt at a request has ended, and wakes those that wait for it.
func (c *Creations) End(request fsm.RequestID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.underWay[request].ended)
	delete(c.underWay, request)
}
