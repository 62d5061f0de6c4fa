package describe

import (
	"context"

	"github.com/keycustodian/keycustodian/node/client"
)

// FetchRemovedClients returns the fingerprints of the clients that a node lists as removed. The set is empty if the
// query fails, so use it only for warnings. The nodes themselves reject a removed token.
func FetchRemovedClients(ctx context.Context, c *client.Client) map[string]bool {
	list, _ := c.ClientRemoved(ctx)
	removed := map[string]bool{}
	for _, client := range list.Clients {
		removed[client.Fingerprint] = true
	}
	return removed
}
