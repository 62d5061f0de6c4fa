package usage

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"
)

var durationUnits = map[string]time.Duration{
	"ns": time.Nanosecond,
	"us": time.Microsecond, "µs": time.Microsecond, "μs": time.Microsecond, // the micro sign and the Greek letter mu
	"ms": time.Millisecond,
	"s":  time.Second, "sec": time.Second, "second": time.Second,
	"m": time.Minute, "min": time.Minute, "minute": time.Minute,
	"h": time.Hour, "hr": time.Hour, "hour": time.Hour,
	"d": 24 * time.Hour, "day": 24 * time.Hour,
	"w": 7 * 24 * time.Hour, "week": 7 * 24 * time.Hour,
}

// monthUnitPattern matches the unit M. It is ambiguous, because systemd and other programs interpret it as months.
var monthUnitPattern = regexp.MustCompile(`[\d\s]M($|\PL)`)

// ParseDuration is like [time.ParseDuration], but also accepts days and weeks, spelt-out units, upper case and spaces.
func ParseDuration(text string) (time.Duration, error) {
	if parsed, err := time.ParseDuration(text); err == nil {
		return parsed, nil
	}
	const expected = "expected a number and a unit (w, d, h, m or s), such as 30d or 1h30m"
	rest := strings.ToLower(strings.TrimSpace(text))
	if rest == "" {
		return 0, errors.New(expected)
	}
	if monthUnitPattern.MatchString(text) {
		return 0, errors.New("the unit M could mean months or minutes: " + expected)
	}

	// Each iteration consumes one number and its unit.
	var sum float64
	for rest != "" {
		digits := len(rest) - len(strings.TrimLeft(rest, "0123456789."))
		number, err := strconv.ParseFloat(rest[:digits], 64)
		if err != nil {
			return 0, errors.New(expected)
		}
		rest = strings.TrimSpace(rest[digits:])
		end := strings.IndexFunc(rest, func(r rune) bool { return !unicode.IsLetter(r) })
		if end < 0 {
			end = len(rest)
		}
		unit, known := durationUnits[rest[:end]]
		if !known {
			unit, known = durationUnits[strings.TrimSuffix(rest[:end], "s")] // the unit may be a plural
		}
		if end == 0 {
			return 0, errors.New("the unit is missing: " + expected)
		}
		if !known {
			return 0, fmt.Errorf("unknown unit %.20q: %s", rest[:end], expected)
		}
		sum += number * float64(unit)
		rest = strings.TrimSpace(rest[end:])
	}
	if sum >= math.MaxInt64 {
		return 0, errors.New("cannot be longer than 292 years")
	}
	return time.Duration(math.Round(sum)), nil
}

var (
	minutesOrMonths     = regexp.MustCompile(`^\s*\+?[\d.]+\s*m\s*$`)
	fractionOrThousands = regexp.MustCompile(`[1-9]\d*\.\d{3}(\D|$)`)
)

// ParseRetention is like [ParseDuration], but for the time until data is destroyed. It refuses the spellings by which
// a user may mean a much longer time.
func ParseRetention(text string) (time.Duration, error) {
	switch {
	case minutesOrMonths.MatchString(text):
		return 0, errors.New("the unit m could mean months or minutes: write min for minutes, or a number of days")
	case fractionOrThousands.MatchString(text):
		return 0, errors.New("the point could separate thousands or a fraction: write a whole number")
	}
	return ParseDuration(text)
}
