package api

import (
	"fmt"
	"strings"
)

// Limit restricts how often and when a client may use certain keys. It has a count, hours, or both. An
// operation must satisfy every limit that covers its key.
type Limit struct {
	// Keys is the name of a key, or a prefix followed by "*", as in "db/main", "db/*" or "*".
	Keys string `json:"keys"`
	// Count is the maximum number of operations in any window of PerSeconds, summed over all matching
	// keys and all nodes. Zero means unlimited.
	Count int64 `json:"count,omitempty"`
	// PerSeconds is the length of the window in which operations are counted, up to 366 days.
	PerSeconds int64 `json:"per_seconds,omitempty"`
	// Hours, if set, restricts operations to certain times.
	Hours *Hours `json:"hours,omitempty"`
	// Used is the number of operations in the current window, as far as the responding node knows. It is
	// ignored in requests.
	Used int64 `json:"used,omitempty"`
}

// Hours is a span of local time on some days of the week.
type Hours struct {
	// Days are the days on which the span begins: "mon", "tue", "wed", "thu", "fri", "sat" or "sun". Empty means all.
	Days []string `json:"days,omitempty"`
	// From is the start time, such as "08:00".
	From string `json:"from"`
	// Until is the exclusive end time, up to "24:00". If it is before From, the span ends on the next day.
	Until string `json:"until"`
	// Zone is a name in the IANA time zone database, such as "Europe/Berlin" or "UTC".
	Zone string `json:"zone"`
}

// String formats the hours, as in "mon,tue 08:00-18:00 Europe/Berlin".
func (h Hours) String() string {
	return strings.TrimSpace(fmt.Sprintf("%s %s-%s %s", strings.Join(h.Days, ","), h.From, h.Until, h.Zone))
}

// ClientLimitRequest sets a limit of a client. It replaces the client's limit with the same Keys.
type ClientLimitRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client"`
	Limit  Limit  `json:"limit"`
}

// ClientUnlimitRequest removes a limit of a client.
type ClientUnlimitRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client"`
	// Keys is the Keys field of the limit to remove.
	Keys string `json:"keys"`
}
