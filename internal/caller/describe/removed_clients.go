package describe

import (
	"context"

	"github.com/keycustodian/keycustodian/node/client"
)

// FetchRemovedClients returns the set of fingerprints that a node lists as removed. The set is empty after an error, such as
// that of a node of release 0.5.0, so it serves for warnings. The nodes themselves refuse a removed token.
func FetchRemovedClients(ctx context.Context, c *client.Client) map[string]bool {
	list, _ := c.ClientRemoved(ctx)
	removed := map[string]bool{}
	for _, client := range list.Clients {
		removed[client.Fingerprint] = true
	}
	return removed
}
