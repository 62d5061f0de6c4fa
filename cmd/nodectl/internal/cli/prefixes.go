package cli

import (
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
)

// PrefixesCell returns a table cell for the key name prefixes that a client may use. The empty prefix matches all keys.
func PrefixesCell(prefixes []string) Cell {
	if slices.Contains(prefixes, "") {
		return Cell{Pipe: "*", Terminal: describe.Prefixes(prefixes)}
	}
	return Cell{Pipe: strings.Join(prefixes, ","), Terminal: describe.Prefixes(prefixes)}
}
