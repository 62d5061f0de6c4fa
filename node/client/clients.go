package client

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// SetClient changes the prefixes and verbs of a user, and keeps its limits. It needs an operator's key.
func (c *Client) SetClient(ctx context.Context, request api.ClientSetRequest) (api.ClientChange, error) {
	return c.ClientSet(ctx, request)
}
