package agent

import "context"

// Narrowing says which keys of a list its caller needs. A [Custodian] may leave out the others, which saves
// much time among many keys. It need not, so the caller must still check each key.
type Narrowing struct {
	Label string // NAME=VALUE: only keys with this label
	After string // only keys whose names come after this one
	Limit int    // if above 0, only so many of those, from the first on
}

type narrowingKey struct{}

// WithNarrowing returns a context for a call of [Custodian.Keys].
func WithNarrowing(ctx context.Context, n Narrowing) context.Context {
	return context.WithValue(ctx, narrowingKey{}, n)
}

// NarrowingOf returns the Narrowing of a context. The zero value means all keys.
func NarrowingOf(ctx context.Context) Narrowing {
	n, _ := ctx.Value(narrowingKey{}).(Narrowing)
	return n
}
