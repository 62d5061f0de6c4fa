package cli

import (
	"errors"
	"time"

	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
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
	flags.Var(durationFlag{value: value, parse: usage.ParseDuration}, name, help)
}

// SecondsVar is like [DurationVar], but the flag rejects a duration that is not a whole number of seconds.
func SecondsVar(flags *pflag.FlagSet, value *time.Duration, name string, defaultValue time.Duration, help string) {
	*value = defaultValue
	flags.Var(durationFlag{value: value, parse: usage.ParseDuration, wholeSeconds: true}, name, help)
}

// RetentionVar is like [SecondsVar], but for the time until data is destroyed. See [usage.ParseRetention].
func RetentionVar(flags *pflag.FlagSet, value *time.Duration, name, help string) {
	flags.Var(durationFlag{value: value, parse: usage.ParseRetention, wholeSeconds: true}, name, help)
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
