package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// guard checks the conditions on the cluster's state that some kinds of step have. The author also calls it before
// opening a ceremony, with a nil Open: only steps for keys and rules need one.
func (g *gate) guard(ctx context.Context, at *planned, o *fsm.Open) error {
	switch s := at.step.(type) {
	case *createStep:
		return g.guardCreate(ctx, s)
	case *provisionStep:
		return g.guardProvision(ctx, s)
	case *refillStep:
		return g.checkAtMajority(ctx, func(st api.Status) error { return checkRefillIsDue(s, st) })
	case *policyStep:
		return g.checkFormerPolicy(ctx, at, s)
	case *keyStep:
		return g.checkFormerKey(ctx, at, o, s)
	case *ruleStep:
		return g.checkFormerRule(ctx, at, o, s.Before)
	}
	return nil
}

// checkAtMajority returns nil once the status of a majority passes a check. Members that lag get some time.
func (g *gate) checkAtMajority(ctx context.Context, check func(api.Status) error) (refusal error) {
	passed, err := g.state.poll(ctx, lagTime, func() (bool, error) {
		return g.state.majority(ctx, func(ctx context.Context) (bool, error) {
			st, err := g.session.client.ClusterStatus(ctx)
			if err != nil {
				return false, err
			}
			found := check(st)
			refusal = cmp.Or(found, refusal)
			return found == nil, nil
		})
	})
	if passed || err != nil {
		return err
	}
	return refusal
}

// guardCreate checks the policy, which until now was only the word of the first node.
func (g *gate) guardCreate(ctx context.Context, s *createStep) error {
	if !s.DualControl {
		return nil
	}
	on, err := g.state.majority(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.session.client.PolicyShow(ctx)
		return policy.DualControl != nil && *policy.DualControl, err
	})
	if err == nil && !on {
		return hints.With("if you began it so: nodectl operator policy --dual-control, and then this command again",
			fmt.Errorf("%w: the cluster was begun without dual control", ErrPlanDiffers))
	}
	return err
}

// guardProvision keeps this step from erasing a device, which only a refillStep announces and checks.
func (g *gate) guardProvision(ctx context.Context, s *provisionStep) error {
	return g.checkAtMajority(ctx, func(st api.Status) error {
		if d := deviceOf(st, s.Node); st.DKEK.Rekey != nil && slices.Contains(st.DKEK.Rekey.NotRefilled, d.Name) {
			return blocked(GuardOrder, "nodectl dkek rekey refills it",
				fmt.Errorf("the device of %s has the former DKEK", d.Name))
		}
		return nil
	})
}

// checkRefillIsDue applies the guards of a rekey to this device.
func checkRefillIsDue(s *refillStep, st api.Status) error {
	if err := checkNotLost(st); err != nil {
		return err
	} else if !rekeyIsPast(st, s.Former, api.RekeyRewrap) {
		return blocked(GuardOrder, "nodectl dkek rekey does that", errors.New("the keys must be rewrapped first"))
	}
	name := deviceOf(st, s.Node).Name
	if !slices.Contains(st.DKEK.Rekey.NotRefilled, name) { // an earlier try has erased it
		return nil
	}
	due, waiting, err := dueRefills(st, false)
	switch {
	case err != nil:
		return err
	case waiting != "":
		return stepWaits(waiting)
	case !devicekind.Named(due[0].Kind).Software: // the plan says which card or token is next
		due = refillsOf(st).Hardware
	}
	if !slices.ContainsFunc(due, func(d safety.Device) bool { return d.Name == name }) {
		return blocked(GuardDevices, "nodectl dkek rekey --check says why; then give the same command again",
			fmt.Errorf("the device of %s cannot be refilled now", name))
	}
	return nil
}

// The author of a plan writes the former values that its review shows, and a wrong one would hide a change. These
// guards check those that checkStep cannot compare with the Open.

// checkFormer returns an error unless a majority confirms a former value.
func (g *gate) checkFormer(
	ctx context.Context, at *planned, what string, confirms func(context.Context) (bool, error),
) error {
	if confirmed, err := g.state.majority(ctx, confirms); !confirmed {
		return cmp.Or(err, fmt.Errorf("%w, or the plan misstates it", at.changedMeanwhile(what)))
	}
	return nil
}

func (g *gate) checkFormerPolicy(ctx context.Context, at *planned, c *policyStep) error {
	return g.checkFormer(ctx, at, "the policy", func(ctx context.Context) (bool, error) {
		if present, err := g.session.client.PolicyShow(ctx); err != nil || samePolicy(c.Before, present) {
			return true, err
		}
		return c.inForce(ctx, g.session.client) // other approvers may be faster
	})
}

// checkFormerRule checks the terms of the rule that an Open names by its number. If other approvers were faster, that
// rule may be replaced or removed by now, and a signature then has no effect.
func (g *gate) checkFormerRule(ctx context.Context, at *planned, o *fsm.Open, shown api.KeyRule) error {
	if shown.Approvals == 0 { // checkPresentRule has compared that
		return nil
	}
	contradicts := func(rule api.KeyRule) bool {
		same := sameRule(describe.RuleFromWire(rule), describe.RuleFromWire(shown))
		return rule.Number < o.Rule.Number || rule.Number == o.Rule.Number && !same
	}
	return g.checkFormer(ctx, at, "the rule of key "+o.KeyName(), func(ctx context.Context) (bool, error) {
		list, err := g.session.client.KeyRuleList(ctx, api.KeyRuleQuery{Key: o.KeyName()})
		return !slices.ContainsFunc(list.Rules, contradicts), err
	})
}

func (g *gate) checkFormerKey(ctx context.Context, at *planned, o *fsm.Open, c *keyStep) error {
	shown, actual := c.Before.Copies, o.KeyPolicy.Before.Copies
	if err := g.checkFormerRule(ctx, at, o, c.Rule); err != nil || shown == actual || shown == c.After.Copies {
		return err
	}
	// Nodes do not tell the author whether the key or the policy sets a number, so 0 stands for that of the policy.
	same := func(p api.Policy) bool { return cmp.Or(shown, p.Copies) == cmp.Or(actual, p.Copies) }
	return g.checkFormer(ctx, at, c.subject(), func(ctx context.Context) (bool, error) {
		for _, earlier := range at.plan.steps[:at.index] {
			if policy, ok := earlier.step.(*policyStep); ok {
				return same(policy.Before), nil
			}
		}
		if !g.isOperator { // only the operators, who must sign too, can read the policy
			return shown == 0 || actual == 0, nil
		}
		policy, err := g.session.client.PolicyShow(ctx)
		return same(policy), err
	})
}
