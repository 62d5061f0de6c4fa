package operator

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
)

// The author of a plan writes the former values that its review shows, and a wrong one would hide a change. These
// guards check those that permits cannot compare with the Open.

// checkFormer returns an error unless a majority confirms a former value.
func (r *planRun) checkFormer(
	ctx context.Context, at *planned, what string, confirms func(context.Context, *planView) (bool, error),
) error {
	if confirmed, err := r.majority(ctx, confirms); !confirmed {
		return cmp.Or(err, fmt.Errorf("%w, or the plan misstates it", at.changedMeanwhile(what)))
	}
	return nil
}

func (c *PolicyChange) guard(ctx context.Context, r *planRun, at *planned, _ *fsm.Open) error {
	return r.checkFormer(ctx, at, "the policy", func(ctx context.Context, v *planView) (bool, error) {
		if present, err := r.op.client.PolicyShow(ctx); err != nil || samePolicy(c.Before, present) {
			return true, err
		}
		return c.done(ctx, v, at) // other approvers may be faster
	})
}

func (c *RuleChange) guard(ctx context.Context, r *planRun, at *planned, o *fsm.Open) error {
	return r.checkFormerRule(ctx, at, o, c.Before)
}

// checkFormerRule checks the terms of the rule that an Open names by its number. If other approvers were faster, that
// rule may be replaced or removed by now, and a signature then has no effect.
func (r *planRun) checkFormerRule(ctx context.Context, at *planned, o *fsm.Open, shown api.KeyRule) error {
	if shown.Approvals == 0 { // checkPresentRule has compared that
		return nil
	}
	contradicts := func(rule api.KeyRule) bool {
		same := sameRule(describe.RuleFromWire(rule), describe.RuleFromWire(shown))
		return rule.Number < o.Rule.Number || rule.Number == o.Rule.Number && !same
	}
	return r.checkFormer(ctx, at, "the rule of key "+o.KeyName(), func(ctx context.Context, _ *planView) (bool, error) {
		list, err := r.op.client.KeyRuleList(ctx, api.KeyRuleQuery{Key: o.KeyName()})
		return !slices.ContainsFunc(list.Rules, contradicts), err
	})
}

func (c *KeyChange) guard(ctx context.Context, r *planRun, at *planned, o *fsm.Open) error {
	shown, actual := c.Before.Copies, o.KeyPolicy.Before.Copies
	if err := r.checkFormerRule(ctx, at, o, c.Rule); err != nil || shown == actual || shown == c.After.Copies {
		return err
	}
	// Nodes do not tell the author whether the key or the policy sets a number, so 0 stands for that of the policy.
	same := func(p api.Policy) bool { return cmp.Or(shown, p.Copies) == cmp.Or(actual, p.Copies) }
	return r.checkFormer(ctx, at, c.subject(), func(ctx context.Context, v *planView) (bool, error) {
		for _, earlier := range at.plan.steps[:at.index] {
			if policy, ok := earlier.step.(*PolicyChange); ok {
				return same(policy.Before), nil
			}
		}
		if !r.isOperator { // only the operators, who must sign too, can read the policy
			return shown == 0 || actual == 0, nil
		}
		policy, err := cached(ctx, v, &v.knownPolicy, r.op.client.PolicyShow)
		return same(policy), err
	})
}
