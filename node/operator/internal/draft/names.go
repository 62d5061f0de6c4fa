package draft

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// checkNames returns an error if a step contains a name that the given command version does not allow yet.
func checkNames(version uint64, steps []plan.Terms) error {
	for _, s := range steps {
		if name := findExtendedName(s); name != "" && version < fsm.ExtendedNamesSince {
			return hints.Wrap("nothing was changed; first run nodectl cluster upgrade",
				fmt.Errorf("the name %s requires a cluster upgrade to command version %d",
					name, fsm.ExtendedNamesSince))
		}
	}
	return nil
}

// findExtendedName returns a name in step that requires [fsm.ExtendedNamesSince], or "" if there is none. Such a name
// is a client name with '_' or '.', or a key name or prefix with a capital letter.
func findExtendedName(step plan.Terms) string {
	var keys []string
	switch c := step.(type) {
	case *plan.KeyChange:
		keys = []string{c.After.Name}
	case *plan.RuleChange:
		keys = []string{c.Key}
	case *plan.ClientChange:
		if strings.ContainsAny(c.Name, "_.") {
			return c.Name
		} else if c.After != nil {
			keys = slices.Clone(c.After.Prefixes)
			for _, l := range c.After.Limits {
				keys = append(keys, l.Keys)
			}
		}
	}
	keys = slices.DeleteFunc(keys, func(name string) bool { return name == strings.ToLower(name) })
	return cmp.Or(keys...)
}
