// Package throttle keeps repeated messages out of a log.
package throttle

import (
	"regexp"
	"sync"
	"time"
)

// maxEntries bounds the number of messages that are remembered.
const maxEntries = 256

// Log decides which repeated messages are logged.
type Log struct {
	Interval time.Duration // the shortest time between two records of the same message
	mu       sync.Mutex
	entries  map[string]*entry
}

// entry describes a message that was logged.
type entry struct {
	loggedAt   time.Time
	suppressed int // how often it was suppressed since then
}

// Allow reports whether a message must be logged now, and how often it was suppressed since the last
// time.
func (l *Log) Allow(message string) (bool, int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	e := l.entries[message]
	if e != nil && now.Sub(e.loggedAt) < l.Interval {
		e.suppressed++
		return false, 0
	}
	if e == nil {
		if l.entries == nil || len(l.entries) >= maxEntries {
			l.entries = map[string]*entry{}
		}
		e = &entry{}
		l.entries[message] = e
	}
	suppressed := e.suppressed
	e.loggedAt, e.suppressed = now, 0
	return true, suppressed
}

// localAddrPattern matches this side's address in a network error, which has another port for each
// connection.
var localAddrPattern = regexp.MustCompile(`\S+->`)

// AllowError is Due for an error. The same error on another connection counts as the same message.
func (l *Log) AllowError(subject string, err error) bool {
	allowed, _ := l.Allow(subject + " " + localAddrPattern.ReplaceAllString(err.Error(), ""))
	return allowed
}
