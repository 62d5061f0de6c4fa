package client

import (
	"context"
	"io"

	"github.com/keycustodian/keycustodian/node/api"
)

// This file contains the methods for routes whose response is not a struct. The others are in routes_gen.go.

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

// Metrics returns the metrics of the responding node, in the Prometheus text format.
//
// Allowed for: operator, auditor, socket.
func (c *Client) Metrics(ctx context.Context) ([]byte, error) {
	return do[[]byte](ctx, c, api.Metrics, nil)
}

// ClusterBackup streams a backup of the newest state to read. It does not verify the backup, and Config.Timeout does
// not apply. If read fails, for example because the node crashes, it is called again with the next node's backup.
// Each call of read must therefore first discard whatever a previous call has stored.
//
// Allowed for: operator, socket, fetcher.
func (c *Client) ClusterBackup(ctx context.Context, read func(io.Reader) error) error {
	_, err := c.Do(ctx, api.ClusterBackup, nil, read)
	return err
}

// RestoreLog streams a backup of the state that results from one node's whole log. Select the node with [WithMember].
// It fails with [api.CodeNotFound] if the node has no state. Otherwise it behaves like [Client.ClusterBackup].
//
// Allowed for: operator.
func (c *Client) RestoreLog(ctx context.Context, read func(io.Reader) error) error {
	_, err := c.Do(ctx, api.RestoreLog, nil, read)
	return err
}

// RestoreBackup is like [Client.RestoreLog], for the newest backup that the node has written.
//
// Allowed for: operator.
func (c *Client) RestoreBackup(ctx context.Context, read func(io.Reader) error) error {
	_, err := c.Do(ctx, api.RestoreBackup, nil, read)
	return err
}

type willConfirmKey struct{}

// WithBackupConfirmation returns a context for [Client.ClusterBackup] with which the backup is recorded as taken only
// after a call of [Client.ClusterBackupConfirm].
func WithBackupConfirmation(ctx context.Context) context.Context {
	return context.WithValue(ctx, willConfirmKey{}, true)
}
