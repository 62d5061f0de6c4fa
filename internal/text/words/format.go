package words

import (
	"time"
)

// Time formats a time for output, as RFC 3339 in UTC. The zero time is "".
func Time(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format(time.RFC3339)
}

// ShortID returns the beginning of an ID, which is enough to recognise it.
func ShortID(id string) string {
	if len(id) > 12 {
		return id[:12]
	}
	return id
}
