// Package words writes durations and counts for people: "1 hour 30 minutes", "3 nodes".
//
// The wording may change in any release. So it must not be used for text that programs read, or that is
// hashed or signed. The message of a refusal is neither: the state's digest leaves it out.
// Programs outside this module cannot import it.
package words

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

// Integer is any type that [Count] takes.
type Integer interface {
	~int | ~int32 | ~int64 | ~uint | ~uint8 | ~uint16 | ~uint32 | ~uint64
}

// Count returns a number with its noun: "1 node", "0 nodes". If the plural is not the singular with an s,
// it is given too: Count(n, "key is", "keys are").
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

// Duration returns "7 days", "1 hour 30 minutes", "1.5 seconds" or "250 ms". It rounds to microseconds below
// a second, to milliseconds below a minute, and to seconds from there on. Round a measured time first.
func Duration(d time.Duration) string {
	abs, sign := d.Abs(), ""
	if d < 0 {
		sign = "-"
	}
	if rounded := abs.Round(time.Microsecond); rounded < time.Second && abs > 0 {
		return sign + formatDecimal(rounded, time.Millisecond) + " ms"
	}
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

func formatDecimal(d, unit time.Duration) string {
	return strconv.FormatFloat(float64(d)/float64(unit), 'f', -1, 64)
}
