package client

import (
	"context"
	"io"

	"github.com/keycustodian/keycustodian/node/api"
)

// This file has the methods of the routes whose answer no struct describes. The others are in routes_gen.go.

// do is Client.Do for a response of type R.
func do[R any](ctx context.Context, c *Client, route string, request any) (R, error) {
	var response R
	_, err := c.Do(ctx, route, request, &response)
	return response, err
}

// enter is Client.Enter for a response of type R.
func enter[R any](ctx context.Context, c *Client, route string, secrets ...[]byte) (R, error) {
	var response R
	_, err := c.Enter(ctx, route, &response, secrets...)
	return response, err
}

// OpenAPI returns the node's OpenAPI document, in JSON.
//
// Allowed for: anyone.
func (c *Client) OpenAPI(ctx context.Context) ([]byte, error) {
	return do[[]byte](ctx, c, api.OpenAPI, nil)
}

// Metrics returns the answering node's metrics, in the text format of Prometheus.
//
// Allowed for: operator, auditor, socket.
func (c *Client) Metrics(ctx context.Context) ([]byte, error) {
	return do[[]byte](ctx, c, api.Metrics, nil)
}

// ClusterBackup streams a backup of the newest state to read. It does not verify the backup, and Config.Timeout does
// not apply. If read fails, as when a node dies halfway, it is called again with the next node's backup. So it must
// first discard what an earlier call has stored.
//
// Allowed for: operator, socket, fetcher.
func (c *Client) ClusterBackup(ctx context.Context, read func(io.Reader) error) error {
	_, err := c.Do(ctx, api.ClusterBackup, nil, read)
	return err
}

type willConfirmKey struct{}

// WithBackupConfirmation returns a context for fetching a backup that counts only after the caller has called
// [Client.ClusterBackupConfirm]. Nodes up to 0.3.0 lack that route, and count a backup when they have sent it.
func WithBackupConfirmation(ctx context.Context) context.Context {
	return context.WithValue(ctx, willConfirmKey{}, true)
}
