// Package stale lets the agent's protocols detect that a custodian's response was not confirmed by a quorum. The flag
// travels in the context, because other programs implement and wrap the Custodian interface, which cannot change.
package stale

import (
	"context"
	"sync/atomic"
)

type trackingKey struct{}

// WithTracking returns a context for a custodian's Key or Encrypt method, and a function that reports whether any such
// call used possibly stale state. With this context, Encrypt first tries to confirm the newest version with a quorum.
func WithTracking(ctx context.Context) (_ context.Context, wasStale func() bool) {
	seen := new(atomic.Bool)
	return context.WithValue(ctx, trackingKey{}, seen), seen.Load
}

// IsTracked reports whether a context comes from [WithTracking].
func IsTracked(ctx context.Context) bool { return ctx.Value(trackingKey{}) != nil }

// Mark records that a custodian's response is based on possibly stale state. It does nothing unless ctx is tracked.
func Mark(ctx context.Context) {
	if seen, ok := ctx.Value(trackingKey{}).(*atomic.Bool); ok {
		seen.Store(true)
	}
}
