package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

// Bounds of a client's limits. A larger value needs a new command version.
const (
	MaxUseLimits   = 16 // of one client
	MaxUseCount    = 1_000_000_000
	MaxUsePeriod   = 366 * 24 * time.Hour
	maxZoneNameLen = 64 // bytes
	minutesPerDay  = 24 * 60
	allDaysMask    = 1<<7 - 1
)

// InlineLimitsSince is the first command version in which [ClientAdd] and [ClientSet] have limits.
const InlineLimitsSince = 11

// UseLimit restricts how often and when a client uses some keys. The state only stores it: the nodes
// count the uses, and know the time zones.
type UseLimit struct {
	// Keys is the name of a key, or a prefix and "*".
	Keys string `cbor:"1,keyasint"`
	// Count uses are allowed within any Seconds, of all these keys together. 0: any number.
	Count   uint64 `cbor:"2,keyasint,omitempty"`
	Seconds uint64 `cbor:"3,keyasint,omitempty"`
	// Hours are the times at which uses are allowed; nil: always.
	Hours *UseHours `cbor:"4,keyasint,omitempty"`
}

// UseHours is a span of local time on some days of the week.
type UseHours struct {
	// Days has bit 1<<d for each time.Weekday d on which the span begins.
	Days uint8 `cbor:"1,keyasint"`
	// From and Until are minutes after midnight; Until is not included. If Until is less than From,
	// the span ends on the next day.
	From  uint16 `cbor:"2,keyasint"`
	Until uint16 `cbor:"3,keyasint"`
	// Zone is a name in the IANA time zone database.
	Zone string `cbor:"4,keyasint"`
}

// Covers tells whether the limit applies to a key. It ignores case, so that no spelling escapes it.
func (l *UseLimit) Covers(name string) bool {
	if prefix, ok := strings.CutSuffix(l.Keys, "*"); ok {
		return hasPrefixFold(name, prefix)
	}
	return strings.EqualFold(name, l.Keys)
}

func (l *UseLimit) validate(version uint64) *Error {
	if prefix := strings.TrimSuffix(l.Keys, "*"); l.Keys != "*" && validateKeyName(version, prefix) != nil {
		return refuse(BadRequest, "keys %.40q: want a key's name without a version, or the beginning of one and *", l.Keys)
	}
	longest := uint64(MaxUsePeriod / time.Second)
	if (l.Count == 0) != (l.Seconds == 0) || l.Count > MaxUseCount || l.Seconds > longest {
		return refuse(BadRequest, "%d uses in %d seconds: want 1 to %d uses in 1 to %d seconds", l.Count, l.Seconds, MaxUseCount, longest)
	}
	switch h := l.Hours; {
	case h == nil:
	case h.Days == 0 || h.Days > allDaysMask:
		return refuse(BadRequest, "hours: want one to seven days of the week")
	case h.From >= minutesPerDay || h.Until == 0 || h.Until > minutesPerDay || h.From == h.Until:
		return refuse(BadRequest, "hours: want a beginning from 00:00 to 23:59, and another time from 00:01 to 24:00 as the end")
	case !isValidName(strings.ToLower(h.Zone), maxZoneNameLen, "/_+-") || !isASCII(h.Zone):
		return refuse(BadRequest, "time zone %.40q: want a name such as Europe/Berlin or UTC", h.Zone)
	}
	return nil
}

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r > '~' })
}

// summary describes the limit in an audit record.
func (l *UseLimit) summary() string {
	text := l.Keys
	if l.Count > 0 {
		text += fmt.Sprintf(", %d uses in %d s", l.Count, l.Seconds)
	}
	if h := l.Hours; h != nil {
		text += fmt.Sprintf(", %02d:%02d-%02d:%02d %s on", h.From/60, h.From%60, h.Until/60, h.Until%60, h.Zone)
		for day, name := range []string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"} {
			if h.Days&(1<<day) != 0 {
				text += " " + name
			}
		}
	}
	return text
}

// ClientLimit sets a limit of a client, at an operator's request. It replaces the client's limit with
// the same Keys. A limit without a count and without hours removes that one.
type ClientLimit struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	Limit       UseLimit         `cbor:"2,keyasint"`
}

func (*ClientLimit) Kind() Kind { return KindClientLimit }

func (b *ClientLimit) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return Value{}, refuse(NotFound, "no such client")
	}
	next, action := *client, "client limit"
	if err := next.setLimits(t.clusterVersion(), b.Limit); err != nil {
		return Value{}, err
	}
	if len(next.Limits) < len(client.Limits) {
		action = "client unlimit"
	}
	t.putRow(&next)
	t.audit(action, client.Name, b.Limit.summary(), next.auditAttrs())
	return Value{}, nil
}

// setLimits sets or removes each limit in turn, as [ClientLimit] describes. c must not be a row of the state yet.
func (c *Client) setLimits(version uint64, changes ...UseLimit) *Error {
	limits := slices.Clone(c.Limits)
	if len(changes) > 2*MaxUseLimits { // enough to replace all
		return refuse(TooMany, "%d changes of limits at most", 2*MaxUseLimits)
	}
	for _, l := range changes {
		if err := l.validate(version); err != nil {
			return err
		}
		at, exists := slices.BinarySearchFunc(limits, l, func(a, b UseLimit) int { return cmp.Compare(a.Keys, b.Keys) })
		switch removes := l.Count == 0 && l.Hours == nil; {
		case removes && !exists:
			return refuse(NotFound, "client %s has no limit on %s", c.Name, l.Keys)
		case removes:
			limits = slices.Delete(limits, at, at+1)
		case exists:
			limits[at] = l
		case !c.isAffectedBy(&l):
			return refuse(BadRequest, "client %s may use no key %s, so the limit would restrict nothing",
				c.Name, l.Keys)
		default:
			limits = slices.Insert(limits, at, l)
		}
	}
	if len(limits) > MaxUseLimits {
		return refuse(TooMany, "%d limits of one client at most", MaxUseLimits)
	}
	c.Limits = append([]UseLimit(nil), limits...) // nil if there are none
	return nil
}

// isAffectedBy tells whether the client may use a key that the limit covers, now or when it is made.
func (c *Client) isAffectedBy(l *UseLimit) bool {
	return c.Verbs&KeyVerbs != 0 && slices.ContainsFunc(c.Prefixes, func(prefix string) bool {
		return hasPrefixFold(l.Keys, prefix) || l.Covers(prefix)
	})
}
