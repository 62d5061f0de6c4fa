// Package throttle rate-limits repeated log messages.
package throttle

import (
	"regexp"
	"sync"
	"time"
)

// maxEntries is the number of distinct messages that a Log tracks. One more message evicts all existing entries.
const maxEntries = 256

// Log decides whether a message is logged or suppressed as a repetition. It does not write anything itself, and is
// safe for concurrent use.
type Log struct {
	Interval time.Duration // how long a message is suppressed after it was logged
	mu       sync.Mutex
	entries  map[string]*entry
}

// entry describes a message that was logged.
type entry struct {
	loggedAt   time.Time
	suppressed int // number of repetitions suppressed since loggedAt
}

// Allow reports whether the caller should log message now. If so, it starts a new interval for the message, and also
// returns the number of repetitions that were suppressed since the message was last logged.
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

// localAddrPattern matches the local address in a network error such as "read tcp LOCAL->REMOTE: ...". Its port
// differs for each connection.
var localAddrPattern = regexp.MustCompile(`\S+->`)

// AllowError is like [Log.Allow] for a message that consists of subject and err. It ignores the local address in a
// network error, so that the same error on another connection counts as a repetition.
func (l *Log) AllowError(subject string, err error) bool {
	allowed, _ := l.Allow(subject + " " + localAddrPattern.ReplaceAllString(err.Error(), ""))
	return allowed
}
