// Package stale lets a protocol of the agent find out that no majority has confirmed a custodian's answer. It uses the
// context, because programs implement and wrap the released interface of a custodian.
package stale

import (
	"context"
	"sync/atomic"
)

type trackingKey struct{}

// WithTracking returns a context for a custodian's Key or Encrypt, and a function that reports whether such a call was
// answered from a state that may be old. Under it, Encrypt first asks a majority for the newest version.
func WithTracking(ctx context.Context) (_ context.Context, wasStale func() bool) {
	seen := new(atomic.Bool)
	return context.WithValue(ctx, trackingKey{}, seen), seen.Load
}

// IsTracked reports whether a context comes from [WithTracking].
func IsTracked(ctx context.Context) bool { return ctx.Value(trackingKey{}) != nil }

// Mark is called by a custodian that answers from a state that may be old.
func Mark(ctx context.Context) {
	if seen, ok := ctx.Value(trackingKey{}).(*atomic.Bool); ok {
		seen.Store(true)
	}
}
