package cli

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
)

// PrefixesCell describes the keys that a client may use. The empty prefix stands for all keys.
func PrefixesCell(prefixes []string) Cell {
	if slices.Contains(prefixes, "") {
		return Cell{Pipe: "*", Terminal: describe.Prefixes(prefixes)}
	}
	return Cell{Pipe: strings.Join(prefixes, ","), Terminal: describe.Prefixes(prefixes)}
}
