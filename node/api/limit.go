package api

import (
	"fmt"
	"strings"
)

// Limit restricts how often and when a client uses some keys. It has a count, hours, or both. A use
// must keep to all limits that cover its key.
type Limit struct {
	// Keys is the name of a key, or a prefix and "*": "db/main", "db/*", "*".
	Keys string `json:"keys"`
	// Count is how many uses are allowed within any PerSeconds, of all these keys and at all nodes
	// together; 0 is any number.
	Count int64 `json:"count,omitempty"`
	// PerSeconds is the time in which uses are counted, up to 366 days.
	PerSeconds int64 `json:"per_seconds,omitempty"`
	// Hours are the times at which uses are allowed; null is always.
	Hours *Hours `json:"hours,omitempty"`
	// Used is how many uses count at present, as far as the answering node has heard; ignored in
	// requests.
	Used int64 `json:"used,omitempty"`
}

// Hours is a span of local time on some days of the week.
type Hours struct {
	// Days on which the span begins: "mon", "tue", "wed", "thu", "fri", "sat", "sun". None is every day.
	Days []string `json:"days,omitempty"`
	// From is the beginning, as "08:00".
	From string `json:"from"`
	// Until is the end, which is not included: up to "24:00". If it is before From, it is on the
	// next day.
	Until string `json:"until"`
	// Zone is a name in the IANA time zone database, as "Europe/Berlin" or "UTC".
	Zone string `json:"zone"`
}

// String gives the hours for people: "mon,tue 08:00-18:00 Europe/Berlin".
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
	// Keys are those of the limit.
	Keys string `json:"keys"`
}
