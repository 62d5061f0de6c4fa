package cli

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/pflag"
)

// durationFlag is a [pflag.Value] for a duration.
type durationFlag struct {
	value        *time.Duration
	parse        func(string) (time.Duration, error)
	wholeSeconds bool
}

// DurationVar defines a flag that accepts durations such as 90s, 36h, 30d, 1w and "2 days".
func DurationVar(flags *pflag.FlagSet, value *time.Duration, name string, defaultValue time.Duration, help string) {
	*value = defaultValue
	flags.Var(durationFlag{value: value, parse: ParseDuration}, name, help)
}

// SecondsVar is like [DurationVar], but the flag rejects a duration that is not a whole number of seconds.
func SecondsVar(flags *pflag.FlagSet, value *time.Duration, name string, defaultValue time.Duration, help string) {
	*value = defaultValue
	flags.Var(durationFlag{value: value, parse: ParseDuration, wholeSeconds: true}, name, help)
}

// RetentionVar is like [SecondsVar], but for the time until data is destroyed. See [ParseRetention].
func RetentionVar(flags *pflag.FlagSet, value *time.Duration, name, help string) {
	flags.Var(durationFlag{value: value, parse: ParseRetention, wholeSeconds: true}, name, help)
}

func (d durationFlag) Type() string { return "duration" }

func (d durationFlag) String() string {
	if d.value == nil {
		return "0s"
	}
	return d.value.String()
}

func (d durationFlag) Set(text string) error {
	parsed, err := d.parse(text)
	if err != nil {
		return err
	}
	if d.wholeSeconds && parsed%time.Second != 0 {
		return errors.New("must be a whole number of seconds")
	}
	*d.value = parsed
	return nil
}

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
	const usage = "expected a number and a unit (w, d, h, m or s), such as 30d or 1h30m"
	rest := strings.ToLower(strings.TrimSpace(text))
	if rest == "" {
		return 0, errors.New(usage)
	}
	if monthUnitPattern.MatchString(text) {
		return 0, errors.New("the unit M could mean months or minutes: " + usage)
	}

	// Each iteration consumes one number and its unit.
	var sum float64
	for rest != "" {
		digits := len(rest) - len(strings.TrimLeft(rest, "0123456789."))
		number, err := strconv.ParseFloat(rest[:digits], 64)
		if err != nil {
			return 0, errors.New(usage)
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
			return 0, errors.New("the unit is missing: " + usage)
		}
		if !known {
			return 0, fmt.Errorf("unknown unit %.20q: %s", rest[:end], usage)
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
