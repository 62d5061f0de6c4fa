package trust

import "context"

type dryRunKey struct{}

// WithDryRun returns a context in which drafting a plan updates the pins only in memory. A [Store] that has been used
// with this context must not be used to approve anything, because it no longer saves changes.
func WithDryRun(ctx context.Context) context.Context {
	return context.WithValue(ctx, dryRunKey{}, true)
}

// IsDryRun reports whether ctx derives from [WithDryRun].
func IsDryRun(ctx context.Context) bool { return ctx.Value(dryRunKey{}) != nil }
