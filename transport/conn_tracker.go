package transport

import (
	"context"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
)

// A connTracker records the open connections of a [Server], both incoming and outgoing, so that
// [Server.Close] can close all of them and [Server.Disconnect] those of one peer.
//
// A connection is added before its TLS handshake. After the handshake it is assigned an owner,
// which is the fingerprint of the key at the other end. It removes itself when it is closed.
//
// Two kinds of connection are handled differently:
//
//   - A connection on which [Peers.CallRemoved] sends a request to a removed member is never assigned
//     an owner, so that disconnecting that member does not interrupt the request.
//   - A connection that only probes an address, as in [Server.ProbeMemberKey], is not tracked at all.
type connTracker struct {
	mu      sync.Mutex
	closed  bool // closeAll has been called
	conns   map[*trackedConn]struct{}
	byOwner map[Fingerprint]map[*trackedConn]struct{} // the subset of conns that have an owner
}

// A connClass determines which connection limit applies to a connection. The tracker itself enforces
// only maxConnsPerMember. For the other classes, the Server has limiters (see [connLimiter]) that admit
// a connection by granting it a slot, and may later close it to make space for a new one.
type connClass int

const (
	classUnknown  connClass = iota // no owner; limited by Server.handshakes if incoming
	classStranger                  // API, with an unknown key or none; limited by Server.strangerConns
	classJoiner                    // join request; limited by Server.unverifiedJoins until verified
	classClient                    // API, with a registered key or a member's; limited by Server.clientConns
	classMember                    // Raft, peer RPC or gossip; limited by maxConnsPerMember
)

func newConnTracker() *connTracker {
	return &connTracker{
		conns:   map[*trackedConn]struct{}{},
		byOwner: map[Fingerprint]map[*trackedConn]struct{}{},
	}
}

// A trackedConn is a raw connection, below TLS, that is registered with a [connTracker]. Closing it
// takes effect immediately. Closing the TLS connection on top of it also closes the trackedConn,
// but first sends an alert to the peer, which can block.
type trackedConn struct {
	net.Conn
	tracker *connTracker
	owner   Fingerprint // zero until setOwner, and for an API caller without a certificate
	class   connClass

	// onClientHello is set by Server.serveConn for an incoming connection. The server's TLS configuration
	// calls it when the ClientHello has arrived, so that the limits for the rest of the handshake can be
	// applied. isAPI reports whether the caller wants the API. An error aborts the handshake.
	onClientHello func(isAPI bool) error

	slot      atomic.Pointer[connSlot] // set by acquireSlot and released by Close; may be nil
	closeOnce sync.Once
	closeErr  error
}

// add starts tracking conn. If closeAll has been called, it closes conn and returns false instead.
func (t *connTracker) add(conn net.Conn) (*trackedConn, bool) {
	c := &trackedConn{Conn: conn, tracker: t}
	t.mu.Lock()
	closed := t.closed
	if !closed {
		t.conns[c] = struct{}{}
	}
	t.mu.Unlock()
	if closed {
		conn.Close()
		return nil, false
	}
	return c, true
}

// setOwner records the owner and class of c. It returns false if c is already closed, or if class
// is classMember and the owner already has maxConnsPerMember connections.
func (t *connTracker) setOwner(c *trackedConn, owner Fingerprint, class connClass) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, isOpen := t.conns[c]; !isOpen {
		return false
	}
	if class == classMember && len(t.byOwner[owner]) >= maxConnsPerMember {
		return false
	}
	c.owner, c.class = owner, class
	if t.byOwner[owner] == nil {
		t.byOwner[owner] = map[*trackedConn]struct{}{}
	}
	t.byOwner[owner][c] = struct{}{}
	return true
}

// acquireSlot waits until limiter admits c, and arranges for the slot to be released when c is
// closed. The source is the host or key against whose per-source limit c is counted.
func (t *connTracker) acquireSlot(ctx context.Context, c *trackedConn, limiter *connLimiter, source string) error {
	slot, err := limiter.acquire(ctx, c, source)
	if err != nil {
		return err
	}
	c.slot.Store(slot)

	// If c was closed before the slot was stored, Close has not released the slot.
	t.mu.Lock()
	_, isOpen := t.conns[c]
	t.mu.Unlock()
	if !isOpen {
		slot.release()
		return net.ErrClosed
	}
	return nil
}

// remove stops tracking c.
func (t *connTracker) remove(c *trackedConn) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.conns, c)
	delete(t.byOwner[c.owner], c)
	if len(t.byOwner[c.owner]) == 0 {
		delete(t.byOwner, c.owner)
	}
}

// closeOwnedBy closes the connections of owner and returns how many there were.
func (t *connTracker) closeOwnedBy(owner Fingerprint) int {
	t.mu.Lock()
	conns := slices.Collect(maps.Keys(t.byOwner[owner]))
	t.mu.Unlock() // Close acquires t.mu
	for _, c := range conns {
		c.Close()
	}
	return len(conns)
}

// connectedMembers returns the owners that have at least one connection of classMember.
func (t *connTracker) connectedMembers() []Fingerprint {
	t.mu.Lock()
	defer t.mu.Unlock()
	var owners []Fingerprint
	for owner, conns := range t.byOwner {
		for c := range conns {
			if c.class == classMember {
				owners = append(owners, owner)
				break
			}
		}
	}
	return owners
}

// closeAll closes all tracked connections, and causes add to reject new ones.
func (t *connTracker) closeAll() {
	t.mu.Lock()
	t.closed = true
	conns := slices.Collect(maps.Keys(t.conns))
	t.mu.Unlock() // Close acquires t.mu
	for _, c := range conns {
		c.Close()
	}
}

// Close closes the connection, removes it from the tracker and releases its slot, if it has one.
// Further calls return the result of the first.
func (c *trackedConn) Close() error {
	c.closeOnce.Do(func() {
		c.closeErr = c.Conn.Close()
		c.tracker.remove(c)
		if slot := c.slot.Load(); slot != nil {
			slot.release()
		}
	})
	return c.closeErr
}
