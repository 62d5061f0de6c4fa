package cli

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// RejectEmpty makes the named flags of c reject a value that is empty or only white space, and a comma-separated list
// with such an element. Call it for every flag that restricts or verifies something, unless an empty value fails
// anyway. Otherwise an unset shell variable, as in --usage "$USAGE", would silently lift the restriction.
//
// The flags must already be defined. TestEveryFlagDecidesOnEmptyValues requires a decision for each new flag.
func RejectEmpty(c *cobra.Command, names ...string) {
	for _, name := range names {
		flag := c.Flags().Lookup(name)
		flag.Value = nonEmptyValue{flag.Value}
	}
}

var errEmptyValue = errors.New("empty value")

// nonEmptyValue checks each occurrence of a flag while it is parsed. A later check would miss the empty value in
// --stolen a --stolen "", which adds nothing to the list.
type nonEmptyValue struct{ pflag.Value }

func (v nonEmptyValue) Set(text string) error {
	elements := []string{text}
	if v.Type() == "stringSlice" {
		elements = strings.Split(text, ",")
	}
	if slices.ContainsFunc(elements, func(element string) bool { return strings.TrimSpace(element) == "" }) {
		return errEmptyValue
	}
	return v.Value.Set(text)
}

// EmptyFlagError returns the usage error of [RejectEmpty]. A command calls it directly for a flag whose empty value is
// harmless in some combinations of flags, but not in others.
func EmptyFlagError(name string) error {
	return WithHint("check for an unset shell variable or a stray comma; if you do not need --"+name+", omit it",
		usage.Errorf("--%s requires a value that is not empty", name))
}
