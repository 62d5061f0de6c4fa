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

// errNoSlot is returned if a connection stops waiting before it has been granted a slot.
var errNoSlot = errors.New("transport: too many connections: gave up waiting for a free slot")

// errTooManyWaiting is returned if a connection is refused because the queue for slots is full.
var errTooManyWaiting = errors.New("transport: too many connections are already waiting for a slot")

// connLimits configures a [connLimiter]. A source is the origin of a connection: its remote host,
// or the client's identity once that is known.
type connLimits struct {
	// The number of connections that may be admitted at once, in total and from one source.
	maxAdmitted, maxAdmittedPerSource int

	// The length at which the queue of waiting connections is full, in total and for one source.
	//
	// While the queue is full, there is no grace period: a new connection evicts an idle one at once.
	// If none is idle, the new connection is refused (see [connLimiter.hasTooManyWaitersLocked]).
	//
	// A limiter that needs no grace period leaves both values at zero. It always evicts at once. If
	// no connection is idle, it lets any number of new ones wait.
	maxWaiting, maxWaitingPerSource int

	// gracePeriod is the longest time for which an idle connection is protected from eviction.
	gracePeriod time.Duration
}

// A connLimiter limits the number of open connections, in total and for each source. A connection is
// admitted when it is granted a slot, which is a place within these limits.
//
// If the limiter simply refused new connections when full, an attacker could lock everybody out by
// holding connections open. Instead, a new connection waits until a slot is released, or until it can
// evict (close) the oldest connection that has been idle for the grace period. If the new connection's
// source is at its own limit, the evicted connection must come from that source.
//
// An admitted connection is either idle, and may be evicted, or busy. The limiter does not observe
// traffic. Unless admitAsBusy is set, it treats every connection as idle from the moment of admission.
//
// The grace period lets a burst of honest clients finish their work. It shrinks as more connections
// wait, so that a flood cannot build up a long queue (see [connLimiter.evictOldestLocked]). Free
// slots go to the waiting sources in round-robin order, so one source cannot starve the others.
type connLimiter struct {
	connLimits

	// admitAsBusy protects requests in progress. If it is set, a connection starts out as busy, and
	// cannot be evicted until the code that serves it marks it as idle with connSlot.setIdle. The field
	// must be set before the limiter is used.
	admitAsBusy bool
	createdAt   time.Time // the origin for connSlot.idleSince

	mu           sync.Mutex             // guards the fields below, and the sources and slots
	admitted     *list.List             // of *connSlot, oldest first
	numWaiting   int                    // waiting connections of all sources
	sources      map[string]*connSource // by name; only sources that have connections
	readySources *list.List             // queue of *connSource that have waiters and are below their limit
	evicted      []net.Conn             // to be closed by unlockAndCloseEvicted
}

// A connSource holds the connections of one source in a [connLimiter].
type connSource struct {
	name              string
	admitted, waiting *list.List    // of *connSlot, oldest first
	readyElem         *list.Element // in connLimiter.readySources; nil if not queued there
}

// A connSlot represents one connection in a [connLimiter], first as waiting and then as admitted.
type connSlot struct {
	limiter  *connLimiter
	source   *connSource
	conn     net.Conn
	granted  chan struct{} // closed when the connection is admitted
	released bool          // the slot has been released or evicted

	// idleSince is the start of the connection's grace period, in nanoseconds since
	// limiter.createdAt, or notIdle. It can be accessed without holding limiter.mu.
	idleSince atomic.Int64

	// limiterElem is the slot's element in limiter.admitted, or nil while the connection waits.
	// sourceElem is its element in source.waiting or source.admitted.
	limiterElem, sourceElem *list.Element
}

// notIdle is the value of connSlot.idleSince for a busy connection, which must not be evicted.
const notIdle = -1

func newConnLimiter(limits connLimits) *connLimiter {
	return &connLimiter{
		connLimits:   limits,
		createdAt:    time.Now(),
		admitted:     list.New(),
		sources:      map[string]*connSource{},
		readySources: list.New(),
	}
}

// acquire waits until conn is admitted and returns its slot, which the caller must release. From
// then on, the limiter may close conn to make space for another connection. If ctx is done or
// slotWaitTimeout passes first, acquire returns errNoSlot. If too many connections are waiting
// already, it returns errTooManyWaiting at once.
func (l *connLimiter) acquire(ctx context.Context, conn net.Conn, sourceName string) (*connSlot, error) {
	l.mu.Lock()
	source := l.sources[sourceName]
	if source == nil {
		source = &connSource{name: sourceName, admitted: list.New(), waiting: list.New()}
		l.sources[sourceName] = source
	}
	slot := &connSlot{limiter: l, source: source, conn: conn, granted: make(chan struct{})}
	slot.sourceElem = source.waiting.PushBack(slot)
	l.numWaiting++
	l.updateSourceLocked(source)

	// The connection has joined the queue. Admit it now if possible. If it has to wait but the queue
	// was full already, take it out again.
	l.admitWaitersLocked(source)
	isWaiting := slot.limiterElem == nil
	if isWaiting && l.hasTooManyWaitersLocked(source) {
		l.removeLocked(slot)
		l.unlockAndCloseEvicted()
		return nil, errTooManyWaiting
	}
	l.unlockAndCloseEvicted()
	return l.awaitAdmission(ctx, slot)
}

// awaitAdmission waits until slot has been granted, and returns it. If ctx is done or slotWaitTimeout
// passes first, it releases the slot and returns errNoSlot.
func (l *connLimiter) awaitAdmission(ctx context.Context, slot *connSlot) (*connSlot, error) {
	// Usually the connection is admitted at once, and no timers are needed.
	select {
	case <-slot.granted:
		return slot, nil
	default:
	}

	ctx, cancel := context.WithTimeout(ctx, slotWaitTimeout)
	defer cancel()
	for {
		select {
		case <-slot.granted:
			return slot, nil
		case <-ctx.Done():
			slot.release()
			return nil, errNoSlot
		case <-time.After(l.gracePeriod):
			// Nothing signals the expiry of a grace period, so poll for connections to evict.
			l.mu.Lock()
			l.admitWaitersLocked(slot.source)
			l.unlockAndCloseEvicted()
		}
	}
}

// hasTooManyWaitersLocked reports whether the newest waiter of source exceeds a limit on waiting
// connections. A source's only waiter is exempt from the total limit. Otherwise, sources that fill
// the queue would deny all others their turn.
func (l *connLimiter) hasTooManyWaitersLocked(source *connSource) bool {
	if l.maxWaiting == 0 {
		return false // the queue is unlimited
	}
	sourceWaiters := source.waiting.Len()
	return sourceWaiters > l.maxWaitingPerSource || (l.numWaiting > l.maxWaiting && sourceWaiters > 1)
}

// release frees the slot for a waiting connection, without closing the slot's own connection. It
// does nothing if the slot has already been released or evicted.
func (s *connSlot) release() {
	s.limiter.mu.Lock()
	defer s.limiter.unlockAndCloseEvicted()
	if !s.released {
		s.limiter.removeLocked(s)
		s.limiter.admitWaitersLocked(s.source)
	}
}

// setIdle marks the connection as idle, which starts its grace period, or as busy.
func (s *connSlot) setIdle(idle bool) {
	if idle {
		s.idleSince.Store(int64(time.Since(s.limiter.createdAt)))
	} else {
		s.idleSince.Store(notIdle)
	}
}

// unlockAndCloseEvicted unlocks l.mu and then closes the connections that have been evicted. They
// cannot be closed under the lock, because their Close method may call [connSlot.release].
func (l *connLimiter) unlockAndCloseEvicted() {
	evicted := l.evicted
	l.evicted = nil
	l.mu.Unlock()
	for _, conn := range evicted {
		conn.Close()
	}
}

// admitWaitersLocked admits waiting connections, and evicts others to make space for them, until no
// more can be admitted. The sources in l.readySources take turns.
//
// A source that is at its own limit is not in l.readySources. It gets there when one of its own
// connections is released or evicted. admitWaitersLocked attempts such an eviction only for the given
// source. The waiters of other sources make their own calls, from the polling loop in awaitAdmission.
func (l *connLimiter) admitWaitersLocked(source *connSource) {
	for {
		// A source that is at its own limit can only replace one of its own connections.
		if source.waiting.Len() > 0 && source.admitted.Len() >= l.maxAdmittedPerSource {
			l.evictOldestLocked(source.admitted, source.waiting.Len(), l.maxWaitingPerSource)
		}
		if l.readySources.Len() == 0 {
			return
		}
		if l.admitted.Len() >= l.maxAdmitted {
			evicted := l.evictOldestLocked(l.admitted, l.numWaiting, l.maxWaiting)
			if !evicted {
				return
			}
		}
		l.admitNextLocked(l.readySources.Front().Value.(*connSource))
	}
}

// evictOldestLocked evicts the oldest connection in admitted that has been idle for the grace
// period, and reports whether there was one. The arguments describe either the whole limiter or one
// source: its admitted connections, its number of waiting ones, and its limit on that number.
//
// The grace period shrinks linearly as numWaiting approaches maxWaiting, but not below a quarter of
// l.gracePeriod. Once maxWaiting is reached, it is zero.
func (l *connLimiter) evictOldestLocked(admitted *list.List, numWaiting, maxWaiting int) bool {
	grace := time.Duration(0)
	if numWaiting < maxWaiting {
		scaled := l.gracePeriod * time.Duration(maxWaiting-numWaiting) / time.Duration(maxWaiting)
		grace = max(scaled, l.gracePeriod/4)
	}

	now := time.Since(l.createdAt)
	for e := admitted.Front(); e != nil; e = e.Next() {
		slot := e.Value.(*connSlot)
		if idleSince := slot.idleSince.Load(); idleSince != notIdle && now-time.Duration(idleSince) >= grace {
			l.evicted = append(l.evicted, slot.conn)
			l.removeLocked(slot)
			return true
		}
		// Without admitAsBusy, every grace period starts at admission, so they expire in list order.
		if !l.admitAsBusy {
			break // the remaining connections are newer, so they are in their grace period too
		}
	}
	return false
}

// admitNextLocked admits the connection that has waited longest in source, which must be in
// l.readySources.
func (l *connLimiter) admitNextLocked(source *connSource) {
	slot := source.waiting.Remove(source.waiting.Front()).(*connSlot)
	l.numWaiting--
	slot.setIdle(!l.admitAsBusy)
	slot.limiterElem = l.admitted.PushBack(slot)
	slot.sourceElem = source.admitted.PushBack(slot)

	// The source has had its turn. If it is still ready, it rejoins the queue at the back.
	l.readySources.Remove(source.readyElem)
	source.readyElem = nil
	l.updateSourceLocked(source)
	close(slot.granted)
}

// removeLocked removes a waiting or admitted slot from the limiter.
func (l *connLimiter) removeLocked(slot *connSlot) {
	slot.released = true
	if slot.limiterElem == nil { // still waiting
		slot.source.waiting.Remove(slot.sourceElem)
		l.numWaiting--
	} else {
		slot.source.admitted.Remove(slot.sourceElem)
		l.admitted.Remove(slot.limiterElem)
	}
	l.updateSourceLocked(slot.source)
}

// updateSourceLocked must be called after the lists of source have changed. It adds source to
// l.readySources or removes it from there, and deletes a source that has no connections left.
func (l *connLimiter) updateSourceLocked(source *connSource) {
	isReady := source.waiting.Len() > 0 && source.admitted.Len() < l.maxAdmittedPerSource
	switch {
	case isReady && source.readyElem == nil:
		source.readyElem = l.readySources.PushBack(source)
	case !isReady && source.readyElem != nil:
		l.readySources.Remove(source.readyElem)
		source.readyElem = nil
	}
	if source.admitted.Len() == 0 && source.waiting.Len() == 0 {
		delete(l.sources, source.name)
	}
}
