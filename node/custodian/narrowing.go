package custodian

import "context"

// Narrowing is an optional filter for [Custodian.Keys], which makes listing much faster if there are many keys.
// A custodian may ignore the filter, so the caller must still check each key.
type Narrowing struct {
	Label string // if set, selects the keys with this label, in the form NAME=VALUE
	After string // if set, selects the keys whose names sort after this name
	Limit int    // if positive, selects only the first Limit matching keys
}

type narrowingKey struct{}

// WithNarrowing returns a copy of ctx that passes the filter n to [Custodian.Keys].
func WithNarrowing(ctx context.Context, n Narrowing) context.Context {
	return context.WithValue(ctx, narrowingKey{}, n)
}

// NarrowingOf returns the filter that [WithNarrowing] stored in ctx, or the zero value, which selects all keys.
func NarrowingOf(ctx context.Context) Narrowing {
	n, _ := ctx.Value(narrowingKey{}).(Narrowing)
	return n
}
