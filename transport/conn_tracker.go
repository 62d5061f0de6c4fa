package transport

import (
	"context"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
)

// connTracker knows every open connection of a server, in both directions, and its owner once the
// handshake is done, so that Cut and Close find them all.
type connTracker struct {
	mu      sync.Mutex
	closed  bool
	conns   map[*trackedConn]struct{}
	byOwner map[Fingerprint]map[*trackedConn]struct{}
}

// connClass says which limit a connection counts for.
type connClass int

const (
	classUnknown  connClass = iota // handshake not done: limited by the budget
	classStranger                  // the API, with an unregistered key or none: limited by a pool
	classJoiner                    // join, by anybody: limited by a pool
	classClient                    // the API, by a registered key: limited by a pool
	classMember
)

func newConnTracker() *connTracker {
	return &connTracker{
		conns:   map[*trackedConn]struct{}{},
		byOwner: map[Fingerprint]map[*trackedConn]struct{}{},
	}
}

// trackedConn is the connection below TLS. Closing it is immediate. Closing the TLS connection above
// it first tells the other side, and then closes this one too.
type trackedConn struct {
	net.Conn
	tracker       *connTracker
	owner         Fingerprint // valid where class is not unknown
	class         connClass
	onClientHello func(api bool) error     // called by the handshake, once the client has begun it
	slot          atomic.Pointer[connSlot] // in the pool that it is in, or nil
	closeOnce     sync.Once
	closeErr      error
}

// add starts to track a new connection. After closeAll, it closes conn and returns false.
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

// setOwner records the owner of c. It returns false if c is closed already, or if its owner has too
// many connections.
func (t *connTracker) setOwner(c *trackedConn, owner Fingerprint, kind connClass) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, open := t.conns[c]; !open {
		return false
	}
	if kind == classMember && len(t.byOwner[owner]) >= maxConnsPerMember {
		return false
	}
	c.owner, c.class = owner, kind
	if t.byOwner[owner] == nil {
		t.byOwner[owner] = map[*trackedConn]struct{}{}
	}
	t.byOwner[owner][c] = struct{}{}
	return true
}

// acquireSlot puts c into a pool, which c leaves when it is closed.
func (t *connTracker) acquireSlot(ctx context.Context, c *trackedConn, p *connLimiter, source string) error {
	place, err := p.acquire(ctx, c, source)
	if err != nil {
		return err
	}
	c.slot.Store(place)
	t.mu.Lock()
	_, open := t.conns[c]
	t.mu.Unlock()
	if !open {
		place.release()
		return net.ErrClosed
	}
	return nil
}

func (t *connTracker) remove(c *trackedConn) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.conns, c)
	delete(t.byOwner[c.owner], c)
	if len(t.byOwner[c.owner]) == 0 {
		delete(t.byOwner, c.owner)
	}
}

// closeOwnedBy closes every connection of one owner.
func (t *connTracker) closeOwnedBy(owner Fingerprint) int {
	t.mu.Lock()
	cut := slices.Collect(maps.Keys(t.byOwner[owner]))
	t.mu.Unlock()
	for _, c := range cut {
		c.Close()
	}
	return len(cut)
}

// connectedMembers returns the owners of members' connections.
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

// closeAll closes all connections, and makes add close later ones.
func (t *connTracker) closeAll() {
	t.mu.Lock()
	t.closed = true
	all := slices.Collect(maps.Keys(t.conns))
	t.mu.Unlock()
	for _, c := range all {
		c.Close()
	}
}

func (c *trackedConn) Close() error {
	c.closeOnce.Do(func() {
		c.closeErr = c.Conn.Close()
		c.tracker.remove(c)
		if place := c.slot.Load(); place != nil {
			place.release()
		}
	})
	return c.closeErr
}
