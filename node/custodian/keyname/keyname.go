// Package keyname validates key names for the agent's protocol packages, which do not import the state machine.
package keyname

import (
	"strings"

	"github.com/keycustodian/keycustodian/node/custodian"
)

// Rule describes the valid names, for use in error messages.
const Rule = "names must have at most 128 characters from a-z A-Z 0-9 . _ - and start with a lower-case letter or digit"

// Valid reports whether name is a valid key name. Unlike [custodian.IsKeyName], it allows capital letters after the
// first character.
func Valid(name string) bool {
	lower := strings.ToLower(name) // shorter than name if a non-ASCII letter, such as the Kelvin sign, maps to a-z
	return custodian.IsKeyName(lower) && len(lower) == len(name) && lower[0] == name[0]
}
