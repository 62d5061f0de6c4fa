package cli

import (
	"strings"

	"github.com/spf13/pflag"
)

// trimListFlags removes the blanks after commas in the flags that take a list: "sign, verify".
func trimListFlags(flags *pflag.FlagSet) {
	flags.Visit(func(f *pflag.Flag) {
		list, ok := f.Value.(pflag.SliceValue)
		if !ok || f.Value.Type() != "stringSlice" {
			return
		}
		values := list.GetSlice()
		for i := range values {
			values[i] = strings.TrimSpace(values[i])
		}
		list.Replace(values) // fails only for lists of other types
	})
}
