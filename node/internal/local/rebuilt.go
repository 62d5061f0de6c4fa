package local

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
)

type rebuiltFromKey struct{}

// WithRebuiltFromForTest returns a context under which a node creates its cluster in the state of an unfinished
// rebuild of the given clusters, newest first. Earlier releases stored such clusters, and no command creates one now.
func WithRebuiltFromForTest(ctx context.Context, clusters []dkek.ClusterID) context.Context {
	return context.WithValue(ctx, rebuiltFromKey{}, clusters)
}

// RebuiltFromForTest returns the clusters that [WithRebuiltFromForTest] has stored in ctx, if any.
func RebuiltFromForTest(ctx context.Context) []dkek.ClusterID {
	clusters, _ := ctx.Value(rebuiltFromKey{}).([]dkek.ClusterID)
	return clusters
}
