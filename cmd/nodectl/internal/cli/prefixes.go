package cli

import (
	"slices"
	"strings"
)

// Prefixes describes the keys that a client may use. The empty prefix stands for all keys.
func Prefixes(prefixes []string) Cell {
	if slices.Contains(prefixes, "") {
		return Cell{Pipe: "*", Terminal: "(all keys)"}
	}
	return Cell{Pipe: strings.Join(prefixes, ","), Terminal: strings.Join(prefixes, ", ")}
}
