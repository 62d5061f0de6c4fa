package applyfile

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// An outdated file can revive a client: it adds a credential that was removed, possibly because it had been stolen.
// nodectl apply warns about this, and requires --revive-token if the credential is a token.

// removedFingerprints returns the fingerprints of the client keys, tokens and logins that are known to have been
// removed. Besides the cluster's list of removed clients, it searches the newest removals in the audit log, because
// nodes of release 0.5.0 have no such list, and the log may reach further back. Failed queries are ignored.
func removedFingerprints(ctx context.Context, s *cli.Session) map[string]bool {
	removed := describe.FetchRemovedClients(ctx, s.Client)
	page, _ := s.AuditList(ctx, api.AuditQuery{Kind: "client.remove", Newest: true, Limit: api.MaxPage})
	for _, record := range page.Records {
		_, facts := record.Subject()
		for _, fact := range facts {
			if fact.Name == "fingerprint" {
				removed[fact.Value] = true
			}
		}
	}
	return removed
}

// markRevivals returns the names of the new clients whose fingerprints were removed, and marks the changes that add
// such a token. Keys and logins need no flag: adding them again is part of documented repairs.
func (d *diff) markRevivals(removed map[string]bool) (names []string) {
	for _, change := range d.changes {
		c, ok := change.(*operator.ClientChange)
		if ok && removed[c.Fingerprint] && !d.hasOldClient(c.Fingerprint) {
			c.Revives = c.Auth == api.AuthToken
			names = append(names, c.Name)
		}
	}
	return names
}

// inheritedTokens returns the names of the new clients whose tokens were exported before a rebuild of this cluster. The
// rebuild would have restored such a token unless it was removed, left out, or newer than the backup.
func (d *diff) inheritedTokens() (names []string) {
	isRebuiltFrom := func(id string) bool { return slices.Contains(d.status.RebuiltFrom, id) }
	for _, c := range d.file.Clients {
		// c.Clusters holds the IDs of the cluster that exported the token, and of those from which it was rebuilt.
		predatesRebuild := slices.ContainsFunc(c.Clusters, isRebuiltFrom) &&
			!slices.Contains(c.Clusters, d.status.Cluster.ID)
		if predatesRebuild && !d.hasOldClient(c.Fingerprint) {
			names = append(names, c.Name)
		}
	}
	return names
}

// checkRevivals returns an error if the changes revive the token of a client that is not named with --revive-token.
func (x *applyCommand) checkRevivals(d *diff) error {
	var names []string
	for _, change := range d.changes {
		if c, ok := change.(*operator.ClientChange); ok && c.Revives && !slices.Contains(x.reviveTokens, c.Name) {
			names = append(names, c.Name)
		}
	}
	if names == nil {
		return nil
	}
	return cli.WithHint("nothing was changed. Delete these clients from the file, or give them new tokens. "+
		"If nobody else has the tokens, add --revive-token "+strings.Join(names, ","),
		fmt.Errorf("%s: the tokens of these clients were removed, and may have been stolen: %s",
			x.path, summariseNames(names)))
}
