package engine

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// forecastOperatorRemoval lists what the operators whom p removes leave behind or still hold once all its steps have
// run. Each approver derives this from a node's reports, so the author cannot hide that a step is left out.
func (e *Engine) forecastOperatorRemoval(ctx context.Context, p *ReviewedPlan) (lines []review.Line) {
	removed := p.RemovedOperators()
	if removed == nil {
		return nil
	}
	var rewrittenKeys, removedClients []string
	replacesDKEK := false
	for _, step := range p.Steps {
		replacesDKEK = replacesDKEK || step.NewDKEK
		switch c := step.Terms.(type) {
		case *plan.RuleChange:
			rewrittenKeys = append(rewrittenKeys, c.Key)
		case *plan.ClientChange:
			if c.After == nil {
				removedClients = append(removedClients, c.Fingerprint)
			}
		}
	}

	before, after := p.OperatorSets[0], p.OperatorSets[len(p.OperatorSets)-1]
	warnings := review.ReturningOperatorWarnings(ctx, e.Session, before, after)
	list, err := describe.FetchAllRules(ctx, e.Client.KeyRuleList)
	if err != nil {
		warnings = append(warnings, "cannot list the approval rules: "+api.Plain(err.Error()))
	}
	rules := slices.DeleteFunc(list.Rules, func(r api.KeyRule) bool { return slices.Contains(rewrittenKeys, r.Key) })
	warnings = append(warnings,
		describe.PlannedOperatorChangeWarnings(ctx, e.Client, before, after.Operators, rules, replacesDKEK)...)

	for _, text := range warnings {
		lines = append(lines, unverifiedWarning(api.OneLine(text)))
	}
	for _, row := range describe.OperatorRemovalEffects(ctx, e.Client, removed, removedClients...) {
		lines = append(lines, review.Line{Label: row[0], Text: api.OneLine(row[1]), Unverified: true})
	}
	return lines
}
