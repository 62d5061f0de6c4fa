package local

import (
	"context"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// AwaitKeyNameSupport is [Node.AwaitCommandVersion] for the version that these names, prefixes or keys of limits need. It leaves
// malformed ones to the state.
func (n *Node) AwaitKeyNameSupport(ctx context.Context, names ...string) error {
	for _, name := range names {
		if name != strings.ToLower(name) && n.View().CommandVersion() < fsm.ExtendedNamesSince &&
			fsm.ValidateKeyName(strings.TrimSuffix(name, "*")) == nil {
			return n.AwaitCommandVersion(ctx, fsm.ExtendedNamesSince, "capitals in the names of keys")
		}
	}
	return nil
}

// AwaitClientNameSupport is [Node.AwaitKeyNameSupport] for the name and the prefixes of a new client.
func (n *Node) AwaitClientNameSupport(ctx context.Context, c *fsm.ClientAdd) error {
	if fsm.ValidateName(c.Name) != nil && fsm.ValidateClientName(c.Role, c.Name) == nil {
		return n.AwaitCommandVersion(ctx, fsm.ExtendedNamesSince, "_ and . in the names of clients")
	}
	return n.AwaitKeyNameSupport(ctx, c.Prefixes...)
}
