package clusterfile

import "context"

type implicitRefreshKey struct{}

// WithImplicitRefresh returns a context for a call of the client's Refresh method that the user did not request. Such a
// refresh preserves the addresses that the user chose, both in the client and in the list that it returns.
func WithImplicitRefresh(ctx context.Context) context.Context {
	return context.WithValue(ctx, implicitRefreshKey{}, true)
}

// IsImplicitRefresh reports whether ctx comes from [WithImplicitRefresh].
func IsImplicitRefresh(ctx context.Context) bool { return ctx.Value(implicitRefreshKey{}) != nil }
