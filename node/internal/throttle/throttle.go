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
	said     map[string]*entry
}

// entry describes a message that was logged.
type entry struct {
	at    time.Time
	since int // how often it was suppressed since then
}

// Allow reports whether a message must be logged now, and how often it was suppressed since the last
// time.
func (s *Log) Allow(what string) (bool, int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	c := s.said[what]
	if c != nil && now.Sub(c.at) < s.Interval {
		c.since++
		return false, 0
	}
	if c == nil {
		if s.said == nil || len(s.said) >= maxEntries {
			s.said = map[string]*entry{}
		}
		c = &entry{}
		s.said[what] = c
	}
	omitted := c.since
	c.at, c.since = now, 0
	return true, omitted
}

// ownPort matches this side's address in a network error, which has another port for each
// connection.
var ownPort = regexp.MustCompile(`\S+->`)

// AllowError is Due for an error. The same error on another connection counts as the same message.
func (s *Log) AllowError(about string, err error) bool {
	due, _ := s.Allow(about + " " + ownPort.ReplaceAllString(err.Error(), ""))
	return due
}
