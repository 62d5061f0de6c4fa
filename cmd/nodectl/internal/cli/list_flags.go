package cli

import (
	"strings"

	"github.com/spf13/pflag"
)

// trimListFlags trims white space from the elements of comma-separated flags, so that "sign, verify" is accepted.
func trimListFlags(flags *pflag.FlagSet) {
	flags.Visit(func(f *pflag.Flag) {
		value := f.Value
		if wrapper, ok := value.(nonEmptyValue); ok {
			value = wrapper.Value
		}
		list, ok := value.(pflag.SliceValue)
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
