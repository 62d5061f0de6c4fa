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

// errNoSlot ends a wait for a place in a pool.
var errNoSlot = errors.New("transport: too many connections, and none ended in time")

// connLimits are the limits of a pool. A source is a host, or a key if the key is known.
type connLimits struct {
	maxAdmitted, maxAdmittedPerSource int           // connections inside at a time
	maxWaiting, maxWaitingPerSource   int           // newcomers that may wait until one of them leaves
	gracePeriod                       time.Duration // for how long a connection is safe from newcomers
}

// connLimiter lets in a limited number of connections. If it is full, a newcomer waits until one leaves,
// or closes the one that has been inside longest, if that is longer than grace. If the
// newcomer's source has as many inside as it may, this must be one of the same source. The more
// newcomers wait, the shorter grace gets, down to a quarter. It is zero if as many wait as
// may, or if none may wait. Sources take turns.
type connLimiter struct {
	connLimits
	// evictOnlyIdle is set if connections are safe from newcomers while they have a request.
	evictOnlyIdle bool
	createdAt     time.Time

	mu           sync.Mutex
	admitted     *list.List // of *place, longest first
	numWaiting   int
	sources      map[string]*connSource
	readySources *list.List // of *source: those with newcomers, and fewer inside than they may have
	evicted      []net.Conn // closed after the lock is released, because Close calls leave
}

type connSource struct {
	name              string
	admitted, waiting *list.List // of *place, longest first
	readyElem         *list.Element
}

// connSlot is the place of one connection, inside or among the newcomers.
type connSlot struct {
	limiter  *connLimiter
	source   *connSource
	conn     net.Conn
	granted  chan struct{} // closed once the connection is inside
	released bool
	// idleSince is the moment from which grace counts for this connection, as the time since
	// pool.createdAt. If it is busy, newcomers may not close the connection.
	idleSince atomic.Int64

	limiterElem, sourceElem *list.Element
}

const notIdle = -1

func newConnLimiter(b connLimits) *connLimiter {
	return &connLimiter{connLimits: b, createdAt: time.Now(), admitted: list.New(), sources: map[string]*connSource{}, readySources: list.New()}
}

// acquire returns when a connection is inside. The caller must call leave. After an error the
// connection is not inside, and did not get there within slotWaitTimeout.
func (p *connLimiter) acquire(ctx context.Context, conn net.Conn, name string) (*connSlot, error) {
	p.mu.Lock()
	s := p.sources[name]
	if s == nil {
		s = &connSource{name: name, admitted: list.New(), waiting: list.New()}
		p.sources[name] = s
	}
	c := &connSlot{limiter: p, source: s, conn: conn, granted: make(chan struct{})}
	c.sourceElem = s.waiting.PushBack(c)
	p.numWaiting++
	p.updateSourceLocked(s)
	p.admitWaitersLocked(s)
	p.unlockAndCloseEvicted()
	select {
	case <-c.granted:
		return c, nil
	default:
	}
	ctx, cancel := context.WithTimeout(ctx, slotWaitTimeout)
	defer cancel()
	for {
		select {
		case <-c.granted:
			return c, nil
		case <-ctx.Done():
			c.release()
			return nil, errNoSlot
		case <-time.After(p.gracePeriod): // by then, those inside may have become older than grace
			p.mu.Lock()
			p.admitWaitersLocked(s)
			p.unlockAndCloseEvicted()
		}
	}
}

// release releases a place. More than one call does no harm.
func (c *connSlot) release() {
	c.limiter.mu.Lock()
	defer c.limiter.unlockAndCloseEvicted()
	if !c.released {
		c.limiter.removeLocked(c)
		c.limiter.admitWaitersLocked(c.source)
	}
}

// setIdle says whether a connection is without a request.
func (c *connSlot) setIdle(yes bool) {
	if yes {
		c.idleSince.Store(int64(time.Since(c.limiter.createdAt)))
	} else {
		c.idleSince.Store(notIdle)
	}
}

// unlockAndCloseEvicted also closes the connections that had to make room.
func (p *connLimiter) unlockAndCloseEvicted() {
	closing := p.evicted
	p.evicted = nil
	p.mu.Unlock()
	for _, conn := range closing {
		conn.Close()
	}
}

// admitWaitersLocked lets in all newcomers that it can, after a change to a source.
func (p *connLimiter) admitWaitersLocked(s *connSource) {
	for {
		if s.waiting.Len() > 0 && s.admitted.Len() >= p.maxAdmittedPerSource {
			p.evictOldestLocked(s.admitted, s.waiting.Len(), p.maxWaitingPerSource)
		}
		if p.readySources.Len() == 0 || p.admitted.Len() >= p.maxAdmitted && !p.evictOldestLocked(p.admitted, p.numWaiting, p.maxWaiting) {
			return
		}
		p.admitNextLocked(p.readySources.Front().Value.(*connSource))
	}
}

// evictOldestLocked closes the oldest connection that newcomers may close. It returns false if there is
// none.
func (p *connLimiter) evictOldestLocked(inside *list.List, newcomers, most int) bool {
	grace := time.Duration(0)
	if newcomers < most {
		grace = max(p.gracePeriod*time.Duration(most-newcomers)/time.Duration(most), p.gracePeriod/4)
	}
	now := time.Since(p.createdAt)
	for e := inside.Front(); e != nil; e = e.Next() {
		c := e.Value.(*connSlot)
		if idle := c.idleSince.Load(); idle != notIdle && now-time.Duration(idle) >= grace {
			p.evicted = append(p.evicted, c.conn)
			p.removeLocked(c)
			return true
		}
		if !p.evictOnlyIdle {
			break // all others came later
		}
	}
	return false
}

// admitNextLocked lets in the first newcomer of a source, which then has its turn after all others.
func (p *connLimiter) admitNextLocked(s *connSource) {
	c := s.waiting.Remove(s.waiting.Front()).(*connSlot)
	p.numWaiting--
	c.setIdle(!p.evictOnlyIdle)
	c.limiterElem, c.sourceElem = p.admitted.PushBack(c), s.admitted.PushBack(c)
	p.readySources.Remove(s.readyElem)
	s.readyElem = nil
	p.updateSourceLocked(s)
	close(c.granted)
}

func (p *connLimiter) removeLocked(c *connSlot) {
	c.released = true
	if c.limiterElem == nil {
		c.source.waiting.Remove(c.sourceElem)
		p.numWaiting--
	} else {
		c.source.admitted.Remove(c.sourceElem)
		p.admitted.Remove(c.limiterElem)
	}
	p.updateSourceLocked(c.source)
}

// updateSourceLocked updates whether a source takes part in the turns.
func (p *connLimiter) updateSourceLocked(s *connSource) {
	takes := s.waiting.Len() > 0 && s.admitted.Len() < p.maxAdmittedPerSource
	switch {
	case takes && s.readyElem == nil:
		s.readyElem = p.readySources.PushBack(s)
	case !takes && s.readyElem != nil:
		p.readySources.Remove(s.readyElem)
		s.readyElem = nil
	}
	if s.admitted.Len() == 0 && s.waiting.Len() == 0 {
		delete(p.sources, s.name)
	}
}
