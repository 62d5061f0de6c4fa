package local

import (
	"context"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// AwaitKeyNames is [Node.AwaitNumber] for the version that these names, prefixes or keys of limits need. It leaves
// malformed ones to the state.
func (n *Node) AwaitKeyNames(ctx context.Context, names ...string) error {
	for _, name := range names {
		if name != strings.ToLower(name) && n.View().CommandVersion() < fsm.WideNamesSince &&
			fsm.CheckKeyName(strings.TrimSuffix(name, "*")) == nil {
			return n.AwaitNumber(ctx, fsm.WideNamesSince, "capitals in the names of keys")
		}
	}
	return nil
}

// AwaitClientNames is [Node.AwaitKeyNames] for the name and the prefixes of a new client.
func (n *Node) AwaitClientNames(ctx context.Context, c *fsm.ClientAdd) error {
	if fsm.CheckName(c.Name) != nil && fsm.CheckClientName(c.Role, c.Name) == nil {
		return n.AwaitNumber(ctx, fsm.WideNamesSince, "_ and . in the names of clients")
	}
	return n.AwaitKeyNames(ctx, c.Prefixes...)
}
