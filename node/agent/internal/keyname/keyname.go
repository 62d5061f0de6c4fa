// Package keyname checks the names of keys for the agent's protocols, which do not import the state machine.
package keyname

import (
	"strings"

	"github.com/keycustodian/keycustodian/node/agent"
)

// Rule describes a valid name in an error.
const Rule = "the cluster's names have 128 characters at most of a-z A-Z 0-9 . _ - and no capital letters at the start"

// Valid is [agent.IsKeyName], but also allows capitals after the first character.
func Valid(name string) bool {
	lower := strings.ToLower(name) // shorter if a letter outside ASCII became one of a-z
	return agent.IsKeyName(lower) && len(lower) == len(name) && lower[0] == name[0]
}
