// Package stale lets the agent detect that a response was not confirmed by a quorum, and may therefore be out of date.
//
// The agent's protocol handlers reach the cluster through a custodian: an implementation of the agent's Custodian
// interface. Other programs implement and wrap that interface, so its methods cannot gain a result. The flag travels in
// the context instead: the handler calls [WithTracking], and the custodian calls [Mark].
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
