package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

// The bounds of a client's usage limits. All nodes must enforce the same bounds, so changing one
// requires a new command version.
const (
	MaxUseLimits   = 16                   // limits per client
	MaxUseCount    = 1_000_000_000        // maximum of [UseLimit.Count]
	MaxUsePeriod   = 366 * 24 * time.Hour // maximum of [UseLimit.Seconds], as a duration
	maxZoneNameLen = 64                   // bytes in [UseHours.Zone]
	minutesPerDay  = 24 * 60
	allDaysMask    = 1<<7 - 1 // [UseHours.Days] with all seven days set
)

// inlineLimitsSince is the first command version in which [ClientAdd] and [ClientSet] can carry
// limits. In earlier versions, each limit needs a separate [ClientLimit] command.
const inlineLimitsSince = 11

// UseLimit restricts how often, and at what times, a client may perform operations with a set of
// keys. The state machine only validates and stores limits. The nodes enforce them, since they count
// the operations and have the time zone data.
type UseLimit struct {
	// Keys selects the keys. It is either a key name, or a name prefix followed by "*".
	Keys string `cbor:"1,keyasint"`
	// Count is the number of operations allowed within any period of Seconds, summed over all the
	// selected keys. If both fields are zero, the number is unlimited.
	Count   uint64 `cbor:"2,keyasint,omitempty"`
	Seconds uint64 `cbor:"3,keyasint,omitempty"`
	// Hours specifies when operations are allowed. Nil means at any time.
	Hours *UseHours `cbor:"4,keyasint,omitempty"`
}

// UseHours is a window of local time that recurs on certain days of the week.
type UseHours struct {
	// Days is a bit set. Bit 1<<d is set for each [time.Weekday] d on which the window opens.
	Days uint8 `cbor:"1,keyasint"`
	// From (inclusive) and Until (exclusive) are in minutes after midnight. If Until is less than
	// From, the window closes on the following day.
	From  uint16 `cbor:"2,keyasint"`
	Until uint16 `cbor:"3,keyasint"`
	// Zone is a name in the IANA time zone database.
	Zone string `cbor:"4,keyasint"`
}

// Covers reports whether the limit applies to the named key. The comparison ignores case, so that a
// client cannot evade the limit with a name that is capitalised differently.
func (l *UseLimit) Covers(name string) bool {
	if prefix, ok := strings.CutSuffix(l.Keys, "*"); ok {
		return hasPrefixFold(name, prefix)
	}
	return strings.EqualFold(name, l.Keys)
}

// validate checks that the limit is well formed. The command version determines which key names are
// valid.
func (l *UseLimit) validate(version uint64) *Error {
	selectsAllKeys := l.Keys == "*"
	nameOrPrefix := strings.TrimSuffix(l.Keys, "*")
	if !selectsAllKeys && validateKeyName(version, nameOrPrefix) != nil {
		return refuse(BadRequest,
			"invalid key pattern %.40q: must be a key name without a version, or a prefix followed by *", l.Keys)
	}

	maxSeconds := uint64(MaxUsePeriod / time.Second)
	onlyOneSet := (l.Count == 0) != (l.Seconds == 0)
	if onlyOneSet || l.Count > MaxUseCount || l.Seconds > maxSeconds {
		return refuse(BadRequest,
			"invalid limit of %d operations in %d seconds: must be 1 to %d operations in 1 to %d seconds",
			l.Count, l.Seconds, MaxUseCount, maxSeconds)
	}

	if l.Hours == nil {
		return nil
	}
	return l.Hours.validate()
}

// validate checks that the window is well formed. It checks only the syntax of the zone name, because
// the state machine has no time zone data.
func (h *UseHours) validate() *Error {
	fromInRange := h.From < minutesPerDay
	untilInRange := 0 < h.Until && h.Until <= minutesPerDay
	switch {
	case h.Days == 0 || h.Days > allDaysMask:
		return refuse(BadRequest, "the permitted hours must specify one to seven days of the week")
	case !fromInRange || !untilInRange || h.From == h.Until:
		return refuse(BadRequest, "the permitted hours must start and end at different times "+
			"(start: 00:00 to 23:59, end: 00:01 to 24:00)")
	case !isValidZoneName(h.Zone):
		return refuse(BadRequest, "invalid time zone %.40q: must be a name such as Europe/Berlin or UTC", h.Zone)
	}
	return nil
}

// isValidZoneName reports whether name has the syntax of an IANA time zone name.
func isValidZoneName(name string) bool {
	const allowedPunctuation = "/_+-"
	// isASCII is needed because ToLower maps a few non-ASCII letters to ASCII ones.
	return isValidName(strings.ToLower(name), maxZoneNameLen, allowedPunctuation) && isASCII(name)
}

// isASCII reports whether text contains no character above '~', the last printable one in ASCII.
func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r > '~' })
}

// summary describes the limit for an audit record, for example
// "db/*, 10 uses in 60 s, 09:00-17:00 UTC on mon tue".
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

// ClientLimit is the command with which an operator sets or removes one usage limit of a client.
type ClientLimit struct {
	// Fingerprint identifies the client.
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
	// Limit is added to the client's limits, replacing any limit with the same Keys. If Limit has
	// neither Count nor Hours, the limit with the same Keys is removed instead.
	Limit UseLimit `cbor:"2,keyasint"`
}

// Kind implements [Body].
func (*ClientLimit) Kind() Kind { return KindClientLimit }

func (b *ClientLimit) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return Value{}, refuse(NotFound, "no such client: %v", b.Fingerprint)
	}

	updated := *client
	if err := updated.setLimits(t.clusterVersion(), b.Limit); err != nil {
		return Value{}, err
	}
	action := "client limit"
	if len(updated.Limits) < len(client.Limits) {
		action = "client unlimit"
	}
	t.putRow(&updated)
	t.audit(action, client.Name, b.Limit.summary(), updated.auditAttrs())
	return Value{}, nil
}

// setLimits applies the changes to the client's limits in order, each as described for
// [ClientLimit.Limit], and keeps the limits sorted by Keys. If it fails, c is unchanged.
//
// Stored rows are immutable, so c must be a new client or a copy.
func (c *Client) setLimits(version uint64, changes ...UseLimit) *Error {
	limits := slices.Clone(c.Limits)
	// Twice the maximum is enough to remove every limit and add a full set of new ones.
	if len(changes) > 2*MaxUseLimits {
		return refuse(TooMany, "a request can change at most %d usage limits", 2*MaxUseLimits)
	}

	for _, change := range changes {
		if err := change.validate(version); err != nil {
			return err
		}
		i, exists := slices.BinarySearchFunc(limits, change, func(a, b UseLimit) int {
			return cmp.Compare(a.Keys, b.Keys)
		})
		isRemoval := change.Count == 0 && change.Hours == nil
		switch {
		case isRemoval && !exists:
			return refuse(NotFound, "client %s has no limit on %s", c.Name, change.Keys)
		case isRemoval:
			limits = slices.Delete(limits, i, i+1)
		case exists:
			limits[i] = change
		case !c.isAffectedBy(&change):
			return refuse(BadRequest,
				"client %s may not use any key that matches %s, so the limit would have no effect", c.Name, change.Keys)
		default:
			limits = slices.Insert(limits, i, change)
		}
	}

	if len(limits) > MaxUseLimits {
		return refuse(TooMany, "a client can have at most %d usage limits", MaxUseLimits)
	}
	c.Limits = append([]UseLimit(nil), limits...) // yields nil, not an empty slice, if no limit is left
	return nil
}

// isAffectedBy reports whether the limit can restrict the client. The client must be permitted at least one
// cryptographic operation ([KeyVerbs]), and one of the key name prefixes to which it has access must overlap
// the limit's keys. The keys need not exist yet.
func (c *Client) isAffectedBy(limit *UseLimit) bool {
	return c.Verbs&KeyVerbs != 0 && slices.ContainsFunc(c.Prefixes, func(prefix string) bool {
		// Either can be the narrower one: the prefix "db/" overlaps both the limit "db/main" and the limit "*".
		return hasPrefixFold(limit.Keys, prefix) || limit.Covers(prefix)
	})
}
