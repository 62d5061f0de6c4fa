package balance

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Queue lets as many operations into a device as it does at a time. The others wait in order, where
// they can still be cancelled.
type Queue struct {
	mu            sync.Mutex
	durations     durationTable
	tuner         concurrencyTuner
	inFlight      []*Ticket
	waiting       []*Ticket
	completed     int64         // operations that were measured
	totalDuration time.Duration // all of these together
}

// Ticket is the place of one operation in a queue.
type Ticket struct {
	queue     *Queue
	kind      OperationKind
	ready     chan struct{} // closed when the operation may begin
	startedAt time.Time
	inTrial   bool // it began during a trial of another width, so it may have taken longer, or less long
}

// NewQueue returns the queue of a device of which nothing is known yet.
func NewQueue() *Queue { return &Queue{durations: durationTable{}, tuner: newConcurrencyTuner()} }

// Acquire waits until the device has a place for an operation. The caller must then call End.
func (q *Queue) Acquire(ctx context.Context, kind OperationKind) (*Ticket, error) {
	t := &Ticket{queue: q, kind: kind, ready: make(chan struct{})}
	q.mu.Lock()
	q.waiting = append(q.waiting, t)
	q.admitLocked()
	q.mu.Unlock()
	select {
	case <-t.ready:
		return t, nil
	case <-ctx.Done():
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if i := slices.Index(q.waiting, t); i >= 0 {
		q.waiting = slices.Delete(q.waiting, i, i+1)
	} else { // it was let in at the same moment
		q.releaseLocked(t)
	}
	return nil, ctx.Err()
}

// Outcome says how an operation ended.
type Outcome int

const (
	// Failed operations, and those beside which the device did something else that takes long, say
	// nothing about its speed.
	Failed Outcome = iota
	// Succeeded operations ran to their end, so their time shows the device's speed.
	Succeeded
	// Cancelled operations would have taken longer than they did.
	Cancelled
)

// Release gives the place to the next operation.
func (t *Ticket) Release(outcome Outcome) {
	q := t.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	elapsed := now.Sub(t.startedAt)
	usual, known := q.durations.lookup(t.kind, now)
	if !known {
		usual = elapsed
	}
	if outcome == Succeeded || outcome == Cancelled && (!known || elapsed > usual) {
		if !t.inTrial && !q.tuner.usesTrialLimit() {
			q.durations.add(t.kind, elapsed, now)
			q.completed++
			q.totalDuration += elapsed
		}
		if factor := q.tuner.recordCompletion(t.kind, usual, len(q.inFlight)-1+len(q.waiting), now); factor != 1 {
			q.durations.scale(factor)
		}
	}
	q.releaseLocked(t)
}

func (q *Queue) releaseLocked(t *Ticket) {
	i := slices.Index(q.inFlight, t)
	q.inFlight = slices.Delete(q.inFlight, i, i+1)
	q.admitLocked()
}

// admitLocked lets operations in while there are places.
func (q *Queue) admitLocked() {
	for len(q.waiting) > 0 && len(q.inFlight) < q.tuner.effectiveLimit() {
		next := q.waiting[0]
		q.waiting = slices.Delete(q.waiting, 0, 1)
		q.inFlight = append(q.inFlight, next)
		next.startedAt, next.inTrial = time.Now(), q.tuner.usesTrialLimit()
		close(next.ready)
	}
}

// Load is how much a device has to do.
type Load struct {
	RoundTrip    time.Duration // to the device's node and back; 0 for a node's own device
	Wait         time.Duration // until it can begin with something new
	Overdue      time.Duration // for so long, the operations in all its places should have ended; 0: not all are late
	Duration     time.Duration // for one operation of the kind that was asked for; 0: not known
	LastDuration time.Duration // the same when it was last measured, however long ago
	Measured     bool          // Took was measured, and is not that of another device
	Concurrency  int           // operations at a time
	Waiting      int           // operations that have not begun
	InFlight     int           // operations that have begun
}

// ExpectedLatency is how long a new operation takes, as far as that was measured.
func (l Load) ExpectedLatency() time.Duration { return l.RoundTrip + l.Wait + l.LastDuration }

// HealthyLatency is the time within which a healthy node answers over a healthy link. Nothing is late before.
const HealthyLatency = 100 * time.Millisecond

// maxTimeout bounds how long a device is waited for because it took long the last time.
const maxTimeout = 5 * time.Second

// Timeout is how long an operation may take until something seems to be wrong.
func (l Load) Timeout() time.Duration {
	return 2*(l.RoundTrip+l.Wait) + min(2*l.LastDuration, maxTimeout)
}

// idleFactor is how much longer a device may take that has nothing to do, so that an operation goes
// there and does not wait for a faster one. That leaves the faster one to the next operation.
const idleFactor = 5

// Cost is the figure by which devices are compared: the lowest one gets the operation. A device that
// is overdue is expected to take as long again.
func (l Load) Cost() time.Duration {
	if wait := l.Wait + l.Overdue; wait > 0 {
		return l.RoundTrip + idleFactor*(wait+l.Duration)
	}
	return l.RoundTrip + l.Duration
}

// Load returns how much the device has to do, and how long one operation of this kind takes.
func (q *Queue) Load(kind OperationKind) Load {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	l := Load{Concurrency: q.tuner.limit, Waiting: len(q.waiting), InFlight: len(q.inFlight), Overdue: q.overdueLocked(now)}
	duration, recent := q.durations.lookup(kind, now)
	l.LastDuration, l.Measured = duration, duration > 0
	if recent {
		l.Duration = duration
	}
	if l.Waiting == 0 && l.InFlight < l.Concurrency {
		return l
	}
	for _, t := range q.inFlight {
		usual, _ := q.durations.lookup(t.kind, now)
		l.Wait += max(usual-now.Sub(t.startedAt), 0)
	}
	for _, t := range q.waiting {
		usual, _ := q.durations.lookup(t.kind, now)
		l.Wait += usual
	}
	l.Wait /= time.Duration(l.Concurrency)
	return l
}

// overdueLocked returns for how long the device should have had a free place. It is zero unless every place
// has an operation that has taken twice as long as usual, and at least Soon.
func (q *Queue) overdueLocked(now time.Time) (least time.Duration) {
	if len(q.inFlight) < q.tuner.effectiveLimit() {
		return 0
	}
	for _, t := range q.inFlight {
		usual, _ := q.durations.lookup(t.kind, now)
		elapsed := now.Sub(t.startedAt)
		if elapsed < max(2*usual, HealthyLatency) {
			return 0
		}
		if least == 0 || elapsed-usual < least {
			least = elapsed - usual
		}
	}
	return least
}
