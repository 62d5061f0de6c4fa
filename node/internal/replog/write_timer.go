package replog

import (
	"slices"
	"sync"
	"time"
)

// A disk counts as slow if its last slowWriteCount writes each took at least slowWriteTime. A write is a bbolt
// transaction, which syncs twice.
const (
	slowWriteCount = 4
	slowWriteTime  = 300 * time.Millisecond
)

// A writeTimer records the duration of the latest writes of entries, terms and votes.
type writeTimer struct {
	mu     sync.Mutex
	latest []time.Duration // at most slowWriteCount, oldest first
}

// recordSince records a write that began at start and has just ended.
func (w *writeTimer) recordSince(start time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.latest) == slowWriteCount {
		w.latest = slices.Delete(w.latest, 0, 1)
	}
	w.latest = append(w.latest, time.Since(start))
}

// expectedTime returns the shorter of the last two writes, so that a single stall has no effect.
func (w *writeTimer) expectedTime() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.latest) == 0 {
		return 0
	}
	return slices.Min(w.latest[max(0, len(w.latest)-2):])
}

// SlowWriteTime reports whether this node's disk is slow. If so, it returns the shortest of the latest writes.
func (l *Raft) SlowWriteTime() (_ time.Duration, slow bool) {
	w := l.stores.stable.writes
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.latest) < slowWriteCount {
		return 0, false
	}
	shortest := slices.Min(w.latest)
	return shortest, shortest >= slowWriteTime
}
