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

// removedFingerprints returns the set of the keys, tokens and logins that were removed at some time. It also searches
// the audit records, because nodes of release 0.5.0 have no list, and the list may begin later than a node's records.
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
		if ok && removed[c.Fingerprint] && d.oldClients[c.Fingerprint].Name == "" {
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
		predatesRebuild := slices.ContainsFunc(c.Clusters, isRebuiltFrom) &&
			!slices.Contains(c.Clusters, d.status.Cluster.ID)
		if predatesRebuild && d.oldClients[c.Fingerprint].Name == "" {
			names = append(names, c.Name)
		}
	}
	return names
}

// checkRevivals refuses the changes if they revive a token whose client --revive-token does not name.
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
