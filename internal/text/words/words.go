// Package words formats durations, counts and other values for messages: "1 hour 30 minutes", "3 nodes".
//
// The wording may change in any release, so it must not be used in text that is parsed, hashed or signed. It may be
// used in the message with which the state machine refuses a command, because the state's digest omits that message.
// Programs outside this module cannot import it.
package words

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

// Integer is the set of types that [Count] accepts.
type Integer interface {
	~int | ~int32 | ~int64 | ~uint | ~uint8 | ~uint16 | ~uint32 | ~uint64
}

// Count returns n followed by the singular or plural of a noun: "1 node", "0 nodes". The plural defaults to singular
// with an "s" appended. Pass any other plural explicitly: Count(n, "key is", "keys are").
func Count[N Integer](n N, singular string, plural ...string) string {
	switch {
	case n == 1:
		return "1 " + singular
	case len(plural) > 0:
		return fmt.Sprintf("%d %s", n, plural[0])
	}
	return fmt.Sprintf("%d %ss", n, singular)
}

var units = []struct {
	length time.Duration
	name   string
}{{24 * time.Hour, "day"}, {time.Hour, "hour"}, {time.Minute, "minute"}, {time.Second, "second"}}

// Duration formats d as in "7 days", "1 hour 30 minutes", "1.5 seconds" or "250 ms". It rounds to microseconds if d is
// less than a second, to milliseconds if d is less than a minute, and otherwise to seconds. Callers should round a
// measured duration first, to avoid printing meaningless digits.
func Duration(d time.Duration) string {
	abs, sign := d.Abs(), ""
	if d < 0 {
		sign = "-"
	}
	if rounded := abs.Round(time.Microsecond); rounded < time.Second && abs > 0 {
		return sign + formatDecimal(rounded, time.Millisecond) + " ms"
	}
	// Exactly one second is left to the loop below, which uses the singular.
	if rounded := abs.Round(time.Millisecond); rounded < time.Minute && rounded != time.Second {
		return sign + formatDecimal(rounded, time.Second) + " seconds"
	}
	var parts []string
	abs = abs.Round(time.Second)
	for _, unit := range units {
		if abs >= unit.length {
			parts = append(parts, Count(abs/unit.length, unit.name))
			abs %= unit.length
		}
	}
	return sign + strings.Join(parts, " ")
}

// formatDecimal formats d as a decimal number of units, without trailing zeros.
func formatDecimal(d, unit time.Duration) string {
	return strconv.FormatFloat(float64(d)/float64(unit), 'f', -1, 64)
}
