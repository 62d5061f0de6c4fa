package client

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// SetClient changes the permissions (key name prefixes and verbs) of a client whose role is user, and keeps its
// limits. The caller must be an operator.
func (c *Client) SetClient(ctx context.Context, request api.ClientSetRequest) (api.ClientChange, error) {
	return c.ClientSet(ctx, request)
}
