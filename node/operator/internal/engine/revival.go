package engine

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

func isRemovedToken(err error) bool {
	refusal, ok := errors.AsType[*api.Error](err)
	return ok && refusal.Cause == api.CauseTokenRemoved
}

// isRename reports whether an earlier step of the plan has removed the client that this step adds.
func (c *clientRunner) isRename(step *plan.Step) bool {
	return slices.ContainsFunc(step.Plan.Steps[:step.Index], func(earlier *plan.Step) bool {
		removal, ok := earlier.Terms.(*plan.ClientChange)
		return ok && removal.After == nil && removal.Fingerprint == c.Fingerprint
	})
}

// forecastRevivals warns of the steps that add a removed key, token or login without stating that.
func (e *Engine) forecastRevivals(ctx context.Context, p *Reviewed) (lines []review.Line) {
	if e.Trust.File.Cluster.ID == "" {
		return nil // the plan sets up a new cluster
	}
	removed := sync.OnceValue(func() map[string]bool { return describe.RemovedClients(ctx, e.Client) })
	for _, step := range p.Steps {
		c, ok := step.Terms.(*plan.ClientChange)
		if ok && c.Before == nil && !c.Revives && removed()[c.Fingerprint] {
			text := review.Revival(c.Name, c.Auth)
			lines = append(lines, review.Line{Label: "WARNING", Text: text, Warning: true, Unverified: true})
		}
	}
	return lines
}
