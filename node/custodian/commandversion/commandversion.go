// Package commandversion lets the agent's protocol handlers find out whether an operator has enabled a command version.
// Until then, the cluster may have nodes and agents of the previous release, and a handler must not produce anything
// that they cannot read.
package commandversion

import "context"

// Source is implemented by a custodian that knows its cluster's command version.
type Source interface {
	// HasCommandVersion reports whether the cluster is at the given command version or a later one. For a short time
	// after an upgrade, it may still report false.
	HasCommandVersion(ctx context.Context, version uint64) (bool, error)
}

// IsEnabled reports whether the cluster of custodian has the given command version. It returns true if custodian is not
// a [Source], because a program's own custodian would otherwise never get the protections of a new version.
func IsEnabled(ctx context.Context, custodian any, version uint64) (bool, error) {
	if source, ok := custodian.(Source); ok {
		return source.HasCommandVersion(ctx, version)
	}
	return true, nil
}
