package device

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// A CreationTracker records the requests for which this process is creating a key in the device, or
// has tried to. It is safe for concurrent use.
//
// A key is generated or imported in the device first, and committed to the replicated state
// afterwards. In between, its object looks like an orphan: an object that a failed creation has left
// behind. The tracker keeps the [Reconciler] from cleaning up such an object. It also serialises
// the attempts of a client that retries with the same request ID.
//
// A client's request can take several attempts. Each attempt makes these calls, in order:
//
//  1. Begin.
//  2. RecordAttempt and RecordSlots, before it creates the object in the device.
//  3. SetCommitting, before and after it proposes the key.
//  4. MarkResolved, if the request is committed.
//  5. End.
type CreationTracker struct {
	mu sync.Mutex // guards the maps and their values

	// active holds the attempts that are between Begin and End.
	active map[fsm.RequestID]*inFlightCreation

	// unresolved holds the requests that were passed to RecordAttempt, but not yet to MarkResolved.
	// Such a request may have left an object in the device, and remains here after End.
	// The value is true if any of the request's attempts was an import.
	unresolved map[fsm.RequestID]bool

	// slots holds the slots that the attempts of each unresolved request have used.
	slots map[fsm.RequestID][]hsm.Slot
}

func newCreationTracker() *CreationTracker {
	return &CreationTracker{
		active:     make(map[fsm.RequestID]*inFlightCreation),
		unresolved: make(map[fsm.RequestID]bool),
		slots:      make(map[fsm.RequestID][]hsm.Slot),
	}
}

// An inFlightCreation is a running attempt to create a key.
type inFlightCreation struct {
	done       chan struct{} // closed by End
	committing bool          // see SetCommitting
}

// isInFlight reports whether an attempt for the request is running.
func (c *CreationTracker) isInFlight(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.active[request]
	return ok
}

// WasAttempted reports whether an attempt for the request is running, or the request was passed to
// RecordAttempt but not yet to MarkResolved.
func (c *CreationTracker) WasAttempted(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, isUnresolved := c.unresolved[request]
	return isUnresolved || c.active[request] != nil
}

// Begin starts an attempt for the request. If another attempt is still running, for example because
// the client disconnected and retried, Begin waits until that attempt ends or ctx is done. If Begin
// returns nil, the caller must call [CreationTracker.End].
func (c *CreationTracker) Begin(ctx context.Context, request fsm.RequestID) error {
	for {
		c.mu.Lock()
		running, busy := c.active[request]
		if !busy {
			c.active[request] = &inFlightCreation{done: make(chan struct{})}
		}
		c.mu.Unlock()
		if !busy {
			return nil
		}

		select {
		case <-running.done:
		case <-ctx.Done():
			return fmt.Errorf("an earlier attempt at the same request is still in progress: %w", context.Cause(ctx))
		}
	}
}

// SetCommitting records whether the running attempt is committing its key. During that time, the key
// can appear in the replicated state before its object is registered in the [SlotTable]. The flag
// keeps the reconciler from loading a second copy of the key into the device.
//
// SetCommitting must be called between Begin and End.
func (c *CreationTracker) SetCommitting(request fsm.RequestID, committing bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.active[request].committing = committing
}

// isCommitting reports whether a running attempt for the request is committing its key.
func (c *CreationTracker) isCommitting(request fsm.RequestID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	creation := c.active[request]
	return creation != nil && creation.committing
}

// RecordAttempt records that this process is about to create an object for the request, either by
// importing a key or by generating one.
//
// It reports whether the attempt may reuse an object that an earlier attempt left in the device. That is
// allowed only if this process made the earlier attempt, and all attempts, including this one, generate
// the key. An import that reused an object could end up with a different key than the one supplied. A
// generation that reused an imported object would pass off a key from outside as newly generated.
func (c *CreationTracker) RecordAttempt(request fsm.RequestID, isImport bool) (mayReuse bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	wasImport, isRetry := c.unresolved[request]
	c.unresolved[request] = wasImport || isImport
	return isRetry && !wasImport && !isImport
}

// RecordSlots records the slots in which an attempt is about to create the objects of the request.
func (c *CreationTracker) RecordSlots(request fsm.RequestID, slots ...hsm.Slot) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.slots[request] = append(c.slots[request], slots...)
}

// hasCreated reports whether this process created the object in slot for a request that is still unresolved. The
// request alone does not show that, because an earlier process may have attempted it too.
func (c *CreationTracker) hasCreated(request fsm.RequestID, slot hsm.Slot) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Contains(c.slots[request], slot)
}

// MarkResolved discards the records of the request. An attempt calls it if it finds the
// request committed after its proposal.
func (c *CreationTracker) MarkResolved(request fsm.RequestID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.unresolved, request)
	delete(c.slots, request)
}

// End ends the running attempt for the request, and wakes any calls to Begin that are waiting for it.
func (c *CreationTracker) End(request fsm.RequestID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.active[request].done)
	delete(c.active, request)
}
