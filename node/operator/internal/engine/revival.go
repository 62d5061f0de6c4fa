package engine

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// A revival adds a client's key, token or login again after it was removed. The credential may have been removed
// because it was stolen, so a revival must be deliberate.
//
// A plan renames a client in two steps, which remove its credential and add it again. The local journal records
// that the plan itself made the removal, so that the second step is allowed.

// recordRemoval records that this step has removed a credential, if a later step adds that credential again.
func (c *clientRunner) recordRemoval(r *Run, step *plan.Step) error {
	for _, later := range step.Plan.Steps[step.Index+1:] {
		add, ok := later.Terms.(*plan.ClientChange)
		if ok && add.Before == nil && add.Fingerprint == c.Fingerprint {
			return journal.Write(r.journal, journal.RenamedClientRecordName(later.Index), true)
		}
	}
	return nil
}

// mayRevive reports whether the step may add a removed credential: the plan declares the revival, or has itself removed
// the credential to rename its client.
//
// Only the journal proves the second case. A removal step also counts as done if somebody else has removed the
// client, for example after a theft.
func (c *clientRunner) mayRevive(r *Run, step *plan.Step) bool {
	removedByPlan, _ := journal.Read[bool](r.journal, journal.RenamedClientRecordName(step.Index)) // false on error
	return c.Revives || removedByPlan
}

// checkNotRemoved returns an error if the step adds a key or a login that was removed. A node refuses only a removed
// token, because an operator who adds a single key or login does so deliberately.
func (c *clientRunner) checkNotRemoved(ctx context.Context, r *Run) error {
	list, err := r.viewOf(anyMember).Client.ClientRemoved(ctx)
	isSame := func(removed api.RemovedClient) bool { return removed.Fingerprint == c.Fingerprint }
	if err != nil || !slices.ContainsFunc(list.Clients, isSame) {
		return err
	}
	return cause.PlanRevivesClient.Wrap(
		fmt.Errorf("the plan would add client %s again, which was removed and may have been stolen", c.Name), c.Name)
}

// forecastRevivals returns a warning for each step that adds a removed credential without declaring the revival.
func (e *Engine) forecastRevivals(ctx context.Context, p *ReviewedPlan) (lines []review.Line) {
	if e.Trust.File.Cluster.ID == "" {
		return nil // the plan sets up a new cluster
	}
	removed := sync.OnceValue(func() map[string]bool { return describe.FetchRemovedClients(ctx, e.Client) })
	for _, step := range p.Steps {
		c, ok := step.Terms.(*plan.ClientChange)
		addsClient := ok && c.Before == nil
		if addsClient && !c.Revives && removed()[c.Fingerprint] {
			text := review.ReaddedClientWarning(c.Name, c.Auth)
			lines = append(lines, unverifiedWarning(text))
		}
	}
	return lines
}
