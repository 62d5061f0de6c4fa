package cli

import (
	"errors"
	"regexp"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// decimalFlag wraps an integer flag of package pflag, which would read 010 as 8.
type decimalFlag struct{ pflag.Value }

var (
	integerFlagType = regexp.MustCompile(`^u?int\d*$`)
	decimalNumber   = regexp.MustCompile(`^([-+]?)0*(\d+)$`)
)

func (f decimalFlag) Set(text string) error {
	parts := decimalNumber.FindStringSubmatch(text)
	if parts == nil {
		return errors.New("must be a whole decimal number")
	}
	return f.Value.Set(parts[1] + parts[2])
}

// requireDecimalFlags makes every integer flag of c and its subcommands accept only decimal numbers.
func requireDecimalFlags(c *cobra.Command) {
	c.Flags().VisitAll(func(f *pflag.Flag) {
		if integerFlagType.MatchString(f.Value.Type()) {
			f.Value = decimalFlag{f.Value}
		}
	})
	for _, verb := range c.Commands() {
		requireDecimalFlags(verb)
	}
}
