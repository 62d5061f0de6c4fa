package applycmd

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// An outdated file can revive a client: it adds a credential that was removed, possibly because it had been stolen.
// nodectl apply refuses such a file, unless the client is named with --revive.

// findRevivals sets Revives in each change that adds a removed client. Besides the cluster's list of removed clients,
// it searches the newest removals in the audit log, because the log may reach further back.
func (d *diff) findRevivals(ctx context.Context, s *cli.Session) error {
	var additions []*operator.ClientChange
	for _, change := range d.changes {
		if c, ok := change.(*operator.ClientChange); ok && !d.hasOldClient(c.Fingerprint) {
			additions = append(additions, c)
		}
	}
	if additions == nil {
		return nil
	}
	list, err := s.ClientRemoved(ctx)
	if err != nil {
		return fmt.Errorf("cannot check whether the file adds a removed client: %w", err)
	}
	fingerprints, names := map[string]bool{}, map[string]bool{}
	for _, c := range list.Clients {
		fingerprints[c.Fingerprint], names[c.Name] = true, true
	}
	page, _ := s.AuditList(ctx, api.AuditQuery{Kind: "client.remove", Newest: true, Limit: api.MaxPage})
	for _, record := range page.Records {
		_, facts := record.Subject()
		for _, fact := range facts {
			if fact.Name == "fingerprint" {
				fingerprints[fact.Value] = true
			}
		}
	}

	inherited := d.inheritedTokens()
	for _, c := range additions {
		// A login is recognised by its name too. A new session length or issuer key changes its fingerprint in the
		// file, although it still admits the same callers.
		isRemovedLogin := c.Auth == api.AuthLogin && names[c.Name] && d.oldClients[c.Name].Name == ""
		c.Revives = fingerprints[c.Fingerprint] || isRemovedLogin || slices.Contains(inherited, c.Name)
	}
	return nil
}

// inheritedTokens returns the names of the clients that the file adds with a token from a predecessor of this cluster,
// that is, a cluster from whose backup this one was rebuilt.
//
// These tokens count as removed, because the rebuild did not restore them. Each may have been revoked in the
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

// checkRevivals returns an error if the changes revive a client that is not named with --revive.
func (x *applyCommand) checkRevivals(d *diff) error {
	var names []string
	for _, change := range d.changes {
		if c, ok := change.(*operator.ClientChange); ok && c.Revives && !slices.Contains(x.revive, c.Name) {
			names = append(names, c.Name)
		}
	}
	if names == nil {
		return nil
	}
	return cli.WithHint("nothing was changed. Delete these clients from the file, or give them new credentials. "+
		"If they should have their access back, add --revive "+strings.Join(names, ","),
		fmt.Errorf("%s: refusing to add these clients again, which were removed and may have been stolen: %s",
			x.path, summariseNames(names)))
}
