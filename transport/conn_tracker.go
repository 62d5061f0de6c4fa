package transport

import (
	"context"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
)

// tracker knows every open connection of a server, in both directions, and its owner once the
// handshake is done, so that Cut and Close find them all.
type tracker struct {
	mu     sync.Mutex
	closed bool
	conns  map[*tracked]struct{}
	owned  map[Fingerprint]map[*tracked]struct{}
}

// class says which limit a connection counts for.
type class int

const (
	unknown  class = iota // handshake not done: limited by the budget
	stranger              // the API, with an unregistered key or none: limited by a pool
	joiner                // join, by anybody: limited by a pool
	client                // the API, by a registered key: limited by a pool
	member
)

func newTracker() *tracker {
	return &tracker{
		conns: map[*tracked]struct{}{},
		owned: map[Fingerprint]map[*tracked]struct{}{},
	}
}

// tracked is the connection below TLS. Closing it is immediate. Closing the TLS connection above
// it first tells the other side, and then closes this one too.
type tracked struct {
	net.Conn
	tracker *tracker
	owner   Fingerprint // valid where class is not unknown
	class   class
	begun   func(api bool) error  // called by the handshake, once the client has begun it
	place   atomic.Pointer[place] // in the pool that it is in, or nil
	once    sync.Once
	err     error
}

// add starts to track a new connection. After closeAll, it closes conn and returns false.
func (t *tracker) add(conn net.Conn) (*tracked, bool) {
	c := &tracked{Conn: conn, tracker: t}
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

// own records the owner of c. It returns false if c is closed already, or if its owner has too
// many connections.
func (t *tracker) own(c *tracked, owner Fingerprint, kind class) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, open := t.conns[c]; !open {
		return false
	}
	if kind == member && len(t.owned[owner]) >= maxConnectionsPerPeer {
		return false
	}
	c.owner, c.class = owner, kind
	if t.owned[owner] == nil {
		t.owned[owner] = map[*tracked]struct{}{}
	}
	t.owned[owner][c] = struct{}{}
	return true
}

// enter puts c into a pool, which c leaves when it is closed.
func (t *tracker) enter(ctx context.Context, c *tracked, p *pool, source string) error {
	place, err := p.enter(ctx, c, source)
	if err != nil {
		return err
	}
	c.place.Store(place)
	t.mu.Lock()
	_, open := t.conns[c]
	t.mu.Unlock()
	if !open {
		place.leave()
		return net.ErrClosed
	}
	return nil
}

func (t *tracker) remove(c *tracked) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.conns, c)
	delete(t.owned[c.owner], c)
	if len(t.owned[c.owner]) == 0 {
		delete(t.owned, c.owner)
	}
}

// cut closes every connection of one owner.
func (t *tracker) cut(owner Fingerprint) int {
	t.mu.Lock()
	cut := slices.Collect(maps.Keys(t.owned[owner]))
	t.mu.Unlock()
	for _, c := range cut {
		c.Close()
	}
	return len(cut)
}

// members returns the owners of members' connections.
func (t *tracker) members() []Fingerprint {
	t.mu.Lock()
	defer t.mu.Unlock()
	var owners []Fingerprint
	for owner, conns := range t.owned {
		for c := range conns {
			if c.class == member {
				owners = append(owners, owner)
				break
			}
		}
	}
	return owners
}

// closeAll closes all connections, and makes add close later ones.
func (t *tracker) closeAll() {
	t.mu.Lock()
	t.closed = true
	all := slices.Collect(maps.Keys(t.conns))
	t.mu.Unlock()
	for _, c := range all {
		c.Close()
	}
}

func (c *tracked) Close() error {
	c.once.Do(func() {
		c.err = c.Conn.Close()
		c.tracker.remove(c)
		if place := c.place.Load(); place != nil {
			place.leave()
		}
	})
	return c.err
}
