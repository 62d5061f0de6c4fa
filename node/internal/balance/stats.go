package balance

import "time"

// Stats describes the current and past activity of a [Queue].
type Stats struct {
	Waiting       int           // operations that are waiting for a slot
	InFlight      int           // operations that are running in the device
	Concurrency   int           // the concurrency limit
	Completed     int64         // operations whose duration has been measured
	TotalDuration time.Duration // the sum of those durations
}

// Stats returns the queue's statistics.
func (q *Queue) Stats() Stats {
	q.mu.Lock()
	defer q.mu.Unlock()
	return Stats{Waiting: len(q.waiting), InFlight: len(q.inFlight), Concurrency: q.tuner.limit,
		Completed: q.completed, TotalDuration: q.totalDuration}
}
