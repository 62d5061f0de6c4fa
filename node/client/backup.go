package client

import "context"

type willConfirmKey struct{}

// WithBackupConfirmation returns a context for fetching a backup that counts only after the caller has confirmed it, by the
// route api.ClusterBackupConfirm. Nodes up to 0.3.0 lack that route, and count a backup when they have sent it.
func WithBackupConfirmation(ctx context.Context) context.Context {
	return context.WithValue(ctx, willConfirmKey{}, true)
}
