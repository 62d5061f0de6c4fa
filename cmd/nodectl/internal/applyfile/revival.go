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
// the log may reach further back. Failed queries are ignored.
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

// markRevivals returns the names of the clients that the file adds and whose fingerprints are in removed.
//
// If such a client authenticates with a token, markRevivals also sets Revives in its change, which makes checkRevivals
// require --revive-token. A key or a login only causes a warning, because documented repairs add them again.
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

// inheritedTokens returns the names of the clients that the file adds with a token from a predecessor of this cluster,
// that is, a cluster from whose backup this one was rebuilt.
//
// The caller warns about these tokens, because the rebuild did not restore them. Each may have been revoked in the
// predecessor, or may merely have been left out of the rebuild or created after the backup.
func (d *diff) inheritedTokens() (names []string) {
	isRebuiltFrom := func(id string) bool { return slices.Contains(d.status.RebuiltFrom, id) }
	for _, c := range d.file.Clients {
		// c.Clusters holds the ID of the cluster from which the entry was exported, and those of its predecessors.
		// If it includes this cluster, the entry was exported after the rebuild.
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
		fmt.Errorf("%s: refusing to restore the tokens of these clients, "+
			"which were removed and may have been stolen: %s",
			x.path, summariseNames(names)))
}
