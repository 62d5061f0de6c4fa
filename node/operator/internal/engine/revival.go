package engine

import (
	"context"
	"sync"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// A revival adds a client's key, token or login again after it was removed. The credential may have been removed
// because it was stolen, so a revival must be deliberate.
//
// A plan renames a token's client in two steps, which remove the token and add it again. The local journal records
// that the plan itself made the removal, so that the second step is allowed.

// recordRemoval records that this step has removed a token, if a later step adds the token under another name.
func (c *clientRunner) recordRemoval(r *Run, step *plan.Step) error {
	for _, later := range step.Plan.Steps[step.Index+1:] {
		add, ok := later.Terms.(*plan.ClientChange)
		if ok && add.Auth == api.AuthToken && add.Fingerprint == c.Fingerprint {
			return journal.Write(r.journal, journal.RenamedTokenRecordName(later.Index), true)
		}
	}
	return nil
}

// mayRevive reports whether the step may add a removed token: the plan declares the revival, or has itself removed the
// token to rename it.
//
// Only the journal proves the second case. A removal step also counts as done if somebody else has removed the token,
// for example after a theft.
func (c *clientRunner) mayRevive(r *Run, step *plan.Step) bool {
	removedByPlan, _ := journal.Read[bool](r.journal, journal.RenamedTokenRecordName(step.Index)) // false if unreadable
	return c.Revives || removedByPlan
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
			lines = append(lines, review.Line{Label: "WARNING", Text: text, Warning: true, Unverified: true})
		}
	}
	return lines
}
