package balance

import "time"

// Stats are what a queue's device has to do now, and what it has done.
type Stats struct {
	Waiting       int           // operations that have not begun
	InFlight      int           // operations that have begun
	Concurrency   int           // operations at a time
	Completed     int64         // operations that were measured since the start
	TotalDuration time.Duration // all of these together
}

// Stats returns the figures of the queue's device.
func (q *Queue) Stats() Stats {
	q.mu.Lock()
	defer q.mu.Unlock()
	return Stats{Waiting: len(q.waiting), InFlight: len(q.inFlight), Concurrency: q.tuner.limit, Completed: q.completed, TotalDuration: q.totalDuration}
}
