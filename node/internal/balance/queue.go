package balance

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Queue limits the number of concurrent operations in the local device, and measures their durations. Each running
// operation occupies a slot. The others wait in FIFO order, and can be cancelled while they wait. A Queue is safe
// for concurrent use.
//
// The number of slots, or concurrency limit, is not configured. The tuner discovers it in trials, in which it briefly
// doubles or halves the limit and compares the throughput.
type Queue struct {
	mu            sync.Mutex
	durations     durationTable // the usual duration of each kind of operation, as a moving average
	tuner         concurrencyTuner
	inFlight      []*Ticket
	waiting       []*Ticket
	completed     int64         // operations whose duration has been measured
	totalDuration time.Duration // the sum of those durations
}

// Ticket represents one operation in a [Queue].
type Ticket struct {
	queue           *Queue
	kind            OperationKind
	ready           chan struct{} // closed when the operation may begin
	startedAt       time.Time
	underTrialLimit bool // it started under a trial concurrency limit, so its duration is not representative
}

// NewQueue returns a queue with no measurements and an initial concurrency limit of 1.
func NewQueue() *Queue { return &Queue{durations: durationTable{}, tuner: newConcurrencyTuner()} }

// Acquire waits for a free slot, or until ctx is done. If it succeeds, the caller must call [Ticket.Release].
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
	} else { // the ticket was admitted just as ctx was cancelled
		q.releaseLocked(t)
	}
	return nil, ctx.Err()
}

// Outcome describes how an operation ended, which determines whether its duration is a valid measurement.
type Outcome int

const (
	// Failed means that the duration does not reflect the device's speed, because the operation failed or the device
	// was busy with another slow task.
	Failed Outcome = iota
	// Succeeded means that the operation ran to completion.
	Succeeded
	// Cancelled means that the operation was interrupted, so its duration is only a lower bound.
	Cancelled
)

// Release frees the ticket's slot and, depending on outcome, records the duration of the operation.
func (t *Ticket) Release(outcome Outcome) {
	q := t.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	elapsed := now.Sub(t.startedAt)
	usual, hasRecentEstimate := q.durations.lookup(t.kind, now)
	if !hasRecentEstimate {
		usual = elapsed
	}

	// The duration of a cancelled operation is a lower bound, so it must not reduce a recent estimate.
	wouldReduceEstimate := hasRecentEstimate && elapsed <= usual
	if outcome == Succeeded || (outcome == Cancelled && !wouldReduceEstimate) {
		// During a trial, the tuner runs the device with an experimental concurrency limit. An operation that started
		// or ended under that limit is left out of the usual durations, but is still reported to the tuner.
		if !t.underTrialLimit && !q.tuner.usesTrialLimit() {
			q.durations.add(t.kind, elapsed, now)
			q.completed++
			q.totalDuration += elapsed
		}
		otherOperations := len(q.inFlight) - 1 + len(q.waiting)
		factor := q.tuner.recordCompletion(t.kind, usual, otherOperations, now)
		if factor != durationsUnchanged { // the tuner has changed the limit, which affects every duration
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

// admitLocked starts waiting operations while there are free slots. The caller must hold q.mu.
func (q *Queue) admitLocked() {
	for len(q.waiting) > 0 && len(q.inFlight) < q.tuner.effectiveLimit() {
		next := q.waiting[0]
		q.waiting = slices.Delete(q.waiting, 0, 1)
		q.inFlight = append(q.inFlight, next)
		next.startedAt, next.underTrialLimit = time.Now(), q.tuner.usesTrialLimit()
		close(next.ready)
	}
}

// Load describes how busy a device is, and how long it takes for one kind of operation.
type Load struct {
	RoundTrip    time.Duration // the round-trip time to the device's node, or 0 for the local device
	Wait         time.Duration // the expected time until a new operation can start
	Overdue      time.Duration // how long ago a slot should have become free, or 0 unless all slots are running late
	Duration     time.Duration // the expected duration of one operation, or 0 if unknown
	LastDuration time.Duration // like Duration, but from the last measurement, however old
	Measured     bool          // LastDuration was measured on this device, not assumed from another
	Concurrency  int           // the concurrency limit
	Waiting      int           // operations that are waiting for a slot
	InFlight     int           // operations that are running in the device
}

// ExpectedLatency estimates the total time until a new operation would return its result.
func (l Load) ExpectedLatency() time.Duration { return l.RoundTrip + l.Wait + l.LastDuration }

// HealthyLatency is the time within which a healthy node responds over a healthy link. An operation that has taken
// less is not considered late.
const HealthyLatency = 100 * time.Millisecond

// maxTimeout caps the part of [Load.Timeout] that is derived from the last measured duration.
const maxTimeout = 5 * time.Second

// Timeout returns how long an operation may take before the caller should suspect a failure.
func (l Load) Timeout() time.Duration {
	return 2*(l.RoundTrip+l.Wait) + min(2*l.LastDuration, maxTimeout)
}

// idleFactor biases the choice towards idle devices. An idle device is preferred to a busy one even if it takes up
// to this many times as long, which leaves the faster device available for the next operation.
const idleFactor = 5

// Cost ranks devices: an operation should go to the one with the lowest cost. An overdue device is assumed to stay
// busy for as long as it has already been overdue.
func (l Load) Cost() time.Duration {
	if wait := l.Wait + l.Overdue; wait > 0 {
		return l.RoundTrip + idleFactor*(wait+l.Duration)
	}
	return l.RoundTrip + l.Duration
}

// Load returns the current load on the local device, with its duration for the given kind of operation.
func (q *Queue) Load(kind OperationKind) Load {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	l := Load{Concurrency: q.tuner.limit, Waiting: len(q.waiting), InFlight: len(q.inFlight),
		Overdue: q.overdueLocked(now)}
	duration, recent := q.durations.lookup(kind, now)
	l.LastDuration, l.Measured = duration, duration > 0
	if recent {
		l.Duration = duration
	}
	if l.Waiting == 0 && l.InFlight < l.Concurrency {
		return l
	}

	// A new operation would have to wait for the remaining work, which is divided among the slots.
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

// overdueLocked returns the smallest time by which a running operation has exceeded its usual duration. It returns
// zero unless every slot holds an operation that has taken twice as long as usual, and at least [HealthyLatency].
// The caller must hold q.mu.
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
