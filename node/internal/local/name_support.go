package local

import (
	"context"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// Command version [fsm.ExtendedNamesSince] allows more characters in names: capital letters in key
// names, and "_" and "." in client names. Handlers call the methods in this file before they
// propose a name. In a cluster with an older version, the requester is then told to upgrade, not
// that the name is invalid.

// AwaitKeyNameSupport calls [Node.AwaitCommandVersion] if one of the names needs a newer command
// version than the cluster has. Each name is a key name or a prefix of key names, optionally
// followed by "*".
//
// It ignores names that are invalid in every version, and leaves it to the state machine to reject
// them.
func (n *Node) AwaitKeyNameSupport(ctx context.Context, names ...string) error {
	for _, name := range names {
		hasCapitals := name != strings.ToLower(name)
		if !hasCapitals || n.View().CommandVersion() >= fsm.ExtendedNamesSince {
			continue
		}
		if fsm.ValidateKeyName(strings.TrimSuffix(name, "*")) == nil {
			return n.AwaitCommandVersion(ctx, fsm.ExtendedNamesSince, "capital letters in key names")
		}
	}
	return nil
}

// AwaitClientNameSupport is like [Node.AwaitKeyNameSupport] for a client that is about to be added. It
// considers both the client's name and the key name prefixes to which the client is granted access.
func (n *Node) AwaitClientNameSupport(ctx context.Context, client *fsm.ClientAdd) error {
	validByOldRules := fsm.ValidateName(client.Name) == nil
	if !validByOldRules && fsm.ValidateClientName(client.Role, client.Name) == nil {
		return n.AwaitCommandVersion(ctx, fsm.ExtendedNamesSince, "underscores and dots in client names")
	}
	return n.AwaitKeyNameSupport(ctx, client.Prefixes...)
}

// AwaitKindSupport calls [Node.AwaitCommandVersion] for the version that introduced a kind of command.
func (n *Node) AwaitKindSupport(ctx context.Context, kind fsm.Kind, feature string) error {
	return n.AwaitCommandVersion(ctx, fsm.MinCommandVersion(kind), feature)
}

// AwaitCommandVersion calls [Node.RequireCommandVersion].
func (n *Node) AwaitCommandVersion(ctx context.Context, version uint64, feature string) error {
	return n.RequireCommandVersion(ctx, version, feature)
}
