package transport

import (
	"container/list"
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// errNoPlace ends a wait for a place in a pool.
var errNoPlace = errors.New("transport: too many connections, and none ended in time")

// bounds are the limits of a pool. A source is a host, or a key if the key is known.
type bounds struct {
	limit, perSource          int           // connections inside at a time
	waiting, waitingPerSource int           // newcomers that may wait until one of them leaves
	grace                     time.Duration // for how long a connection is safe from newcomers
}

// pool lets in a limited number of connections. If it is full, a newcomer waits until one leaves,
// or closes the one that has been inside longest, if that is longer than grace. If the
// newcomer's source has as many inside as it may, this must be one of the same source. The more
// newcomers wait, the shorter grace gets, down to a quarter. It is zero if as many wait as
// may, or if none may wait. Sources take turns.
type pool struct {
	bounds
	// requests is set if connections are safe from newcomers while they have a request.
	requests bool
	made     time.Time

	mu        sync.Mutex
	inside    *list.List // of *place, longest first
	newcomers int
	sources   map[string]*source
	turns     *list.List // of *source: those with newcomers, and fewer inside than they may have
	closing   []net.Conn // closed after the lock is released, because Close calls leave
}

type source struct {
	name              string
	inside, newcomers *list.List // of *place, longest first
	turn              *list.Element
}

// place is the place of one connection, inside or among the newcomers.
type place struct {
	pool   *pool
	source *source
	conn   net.Conn
	in     chan struct{} // closed once the connection is inside
	gone   bool
	// idle is the moment from which grace counts for this connection, as the time since
	// pool.made. If it is busy, newcomers may not close the connection.
	idle atomic.Int64

	inPool, inSource *list.Element
}

const busy = -1

func newPool(b bounds) *pool {
	return &pool{bounds: b, made: time.Now(), inside: list.New(), sources: map[string]*source{}, turns: list.New()}
}

// enter returns when a connection is inside. The caller must call leave. After an error the
// connection is not inside, and did not get there within waitTimeout.
func (p *pool) enter(ctx context.Context, conn net.Conn, name string) (*place, error) {
	p.mu.Lock()
	s := p.sources[name]
	if s == nil {
		s = &source{name: name, inside: list.New(), newcomers: list.New()}
		p.sources[name] = s
	}
	c := &place{pool: p, source: s, conn: conn, in: make(chan struct{})}
	c.inSource = s.newcomers.PushBack(c)
	p.newcomers++
	p.changed(s)
	p.settle(s)
	p.unlock()
	select {
	case <-c.in:
		return c, nil
	default:
	}
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	for {
		select {
		case <-c.in:
			return c, nil
		case <-ctx.Done():
			c.leave()
			return nil, errNoPlace
		case <-time.After(p.grace): // by then, those inside may have become older than grace
			p.mu.Lock()
			p.settle(s)
			p.unlock()
		}
	}
}

// leave releases a place. More than one call does no harm.
func (c *place) leave() {
	c.pool.mu.Lock()
	defer c.pool.unlock()
	if !c.gone {
		c.pool.remove(c)
		c.pool.settle(c.source)
	}
}

// rest says whether a connection is without a request.
func (c *place) rest(yes bool) {
	if yes {
		c.idle.Store(int64(time.Since(c.pool.made)))
	} else {
		c.idle.Store(busy)
	}
}

// unlock also closes the connections that had to make room.
func (p *pool) unlock() {
	closing := p.closing
	p.closing = nil
	p.mu.Unlock()
	for _, conn := range closing {
		conn.Close()
	}
}

// settle lets in all newcomers that it can, after a change to a source.
func (p *pool) settle(s *source) {
	for {
		if s.newcomers.Len() > 0 && s.inside.Len() >= p.perSource {
			p.closeOldest(s.inside, s.newcomers.Len(), p.waitingPerSource)
		}
		if p.turns.Len() == 0 || p.inside.Len() >= p.limit && !p.closeOldest(p.inside, p.newcomers, p.waiting) {
			return
		}
		p.admit(p.turns.Front().Value.(*source))
	}
}

// closeOldest closes the oldest connection that newcomers may close. It returns false if there is
// none.
func (p *pool) closeOldest(inside *list.List, newcomers, most int) bool {
	grace := time.Duration(0)
	if newcomers < most {
		grace = max(p.grace*time.Duration(most-newcomers)/time.Duration(most), p.grace/4)
	}
	now := time.Since(p.made)
	for e := inside.Front(); e != nil; e = e.Next() {
		c := e.Value.(*place)
		if idle := c.idle.Load(); idle != busy && now-time.Duration(idle) >= grace {
			p.closing = append(p.closing, c.conn)
			p.remove(c)
			return true
		}
		if !p.requests {
			break // all others came later
		}
	}
	return false
}

// admit lets in the first newcomer of a source, which then has its turn after all others.
func (p *pool) admit(s *source) {
	c := s.newcomers.Remove(s.newcomers.Front()).(*place)
	p.newcomers--
	c.rest(!p.requests)
	c.inPool, c.inSource = p.inside.PushBack(c), s.inside.PushBack(c)
	p.turns.Remove(s.turn)
	s.turn = nil
	p.changed(s)
	close(c.in)
}

func (p *pool) remove(c *place) {
	c.gone = true
	if c.inPool == nil {
		c.source.newcomers.Remove(c.inSource)
		p.newcomers--
	} else {
		c.source.inside.Remove(c.inSource)
		p.inside.Remove(c.inPool)
	}
	p.changed(c.source)
}

// changed updates whether a source takes part in the turns.
func (p *pool) changed(s *source) {
	takes := s.newcomers.Len() > 0 && s.inside.Len() < p.perSource
	switch {
	case takes && s.turn == nil:
		s.turn = p.turns.PushBack(s)
	case !takes && s.turn != nil:
		p.turns.Remove(s.turn)
		s.turn = nil
	}
	if s.inside.Len() == 0 && s.newcomers.Len() == 0 {
		delete(p.sources, s.name)
	}
}
