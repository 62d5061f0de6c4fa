package gate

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
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// CheckPreconditions checks the conditions on the cluster's state that some kinds of step have. The author also calls it before
// opening a ceremony, with a nil Open: only steps for keys and rules need one.
func (g *Gate) CheckPreconditions(ctx context.Context, step *plan.Step, o *fsm.CeremonyRequest) error {
	switch s := step.Terms.(type) {
	case *plan.Create:
		if err := g.checkRebuildMode(ctx); err != nil {
			return err
		}
		if err := g.checkAuditRequired(ctx, s); err != nil {
			return err
		}
		return g.checkDualControl(ctx, s)
	case *plan.Resume:
		return g.checkRebuildComplete(ctx, step)
	case *plan.Provision:
		return g.checkCanProvision(ctx, s, step.Plan.Doc.Reason)
	case *plan.Deal:
		return g.AwaitMajorityStatus(ctx, func(st api.Status) error {
			return verify.NoLostDeviceGetsDKEK(st, step.Plan.Doc.Reason, func(string) bool { return true })
		})
	case *plan.Refill:
		return g.AwaitMajorityStatus(ctx, func(st api.Status) error {
			return checkCanReprovision(s, st, step.Plan.Doc.Reason)
		})
	case *plan.PolicyChange:
		return g.confirmPreviousPolicy(ctx, step, s)
	case *plan.KeyChange:
		return g.confirmPreviousKeySettings(ctx, step, o, s)
	case *plan.RuleChange:
		return g.confirmPreviousRule(ctx, step, o, s.Before)
	}
	return nil
}

// AwaitMajorityStatus returns nil once the status of a majority passes a check. Members that lag get some time.
func (g *Gate) AwaitMajorityStatus(ctx context.Context, check func(api.Status) error) error {
	var lastCheckErr error
	passed, err := g.Env.Poll(ctx, LagTimeout, func() (bool, error) {
		return g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
			st, err := g.Session.Client.ClusterStatus(ctx)
			if err != nil {
				return false, err
			}
			checkErr := check(st)
			lastCheckErr = cmp.Or(checkErr, lastCheckErr)
			return checkErr == nil, nil
		})
	})
	if err != nil {
		return err
	} else if passed {
		return nil
	}
	return lastCheckErr
}

// checkDualControl checks that dual control is on, if the plan says so. Until now only the first node has claimed that.
func (g *Gate) checkDualControl(ctx context.Context, s *plan.Create) error {
	if !s.DualControl {
		return nil
	}
	on, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.Session.Client.PolicyShow(ctx)
		return policy.DualControl != nil && *policy.DualControl, err
	})
	if err == nil && !on {
		return hints.With("if you began it so: nodectl operator policy --dual-control, and then this command again",
			fmt.Errorf("%w: the cluster was begun without dual control", ErrPlanDiffers))
	}
	return err
}

// checkAuditRequired checks that a majority requires auditing if the plan specifies it. Until this step, the approvers
// have only the first node's word for the policy.
func (g *Gate) checkAuditRequired(ctx context.Context, s *plan.Create) error {
	if !s.RequireAudit {
		return nil
	}
	on, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.Session.Client.PolicyShow(ctx)
		return describe.RequiresAudit(policy), err
	})
	if err != nil || on {
		return err
	}
	return hints.With("run nodectl operator policy --require-audit, and then this command again",
		fmt.Errorf("%w: the cluster's policy does not require auditing", ErrPlanDiffers))
}

// checkCanProvision keeps this step from erasing a device, which only a plan.Refill announces and checks, and from
// giving the DKEK to a lost device.
func (g *Gate) checkCanProvision(ctx context.Context, s *plan.Provision, reason string) error {
	return g.AwaitMajorityStatus(ctx, func(st api.Status) error {
		if d := wire.DeviceOf(st, s.Node); st.DKEK.Rekey != nil && slices.Contains(st.DKEK.Rekey.NotRefilled, d.Name) {
			return session.Block(session.GuardOrder, "nodectl dkek rekey refills it",
				fmt.Errorf("the device of %s has the former DKEK", d.Name))
		}
		return verify.NoLostDeviceGetsDKEK(st, reason, func(id string) bool { return id == s.Node })
	})
}

// checkCanReprovision applies the guards of a rekey to this device.
func checkCanReprovision(s *plan.Refill, st api.Status, reason string) error {
	isTarget := func(id string) bool { return id == s.Node }
	if err := cmp.Or(verify.SharesNotLost(st), verify.NoLostDeviceGetsDKEK(st, reason, isTarget)); err != nil {
		return err
	} else if !wire.RekeyIsPast(st, s.Former, api.RekeyRewrap) {
		return session.Block(session.GuardOrder, "nodectl dkek rekey does that",
			errors.New("the keys must be rewrapped first"))
	}
	name := wire.DeviceOf(st, s.Node).Name
	if !slices.Contains(st.DKEK.Rekey.NotRefilled, name) { // an earlier try has erased it
		return nil
	}
	due, waiting, err := verify.NextToReprovision(st, false)
	switch {
	case err != nil:
		return err
	case waiting != "":
		return plan.Waiting(waiting)
	case !devicekind.Named(due[0].Kind).Software: // the plan says which card or token is next
		due = verify.ClassifyForReprovision(st).Hardware
	}
	if !slices.ContainsFunc(due, func(d safety.Device) bool { return d.Name == name }) {
		return session.Block(session.GuardDevices,
			"nodectl dkek rekey --check says why; then give the same command again",
			fmt.Errorf("the device of %s cannot be refilled now", name))
	}
	return nil
}

// confirmPreviousValue returns an error unless a majority confirms the value that a step claims to replace. The author wrote
// that value, and a wrong one would hide a change from the review. CheckStepTerms compares those that an Open has.
func (g *Gate) confirmPreviousValue(
	ctx context.Context, step *plan.Step, what string, confirms func(context.Context) (bool, error),
) error {
	if confirmed, err := g.Env.MajorityConfirms(ctx, confirms); !confirmed {
		return cmp.Or(err, fmt.Errorf("%w, or the plan misstates it", step.ChangedMeanwhile(what)))
	}
	return nil
}

func (g *Gate) confirmPreviousPolicy(ctx context.Context, step *plan.Step, c *plan.PolicyChange) error {
	return g.confirmPreviousValue(ctx, step, "the policy", func(ctx context.Context) (bool, error) {
		if present, err := g.Session.Client.PolicyShow(ctx); err != nil || wire.SamePolicy(c.Before, present) {
			return true, err
		}
		return c.InForce(ctx, g.Session.Client) // other approvers may be faster
	})
}

// confirmPreviousRule checks the terms of the rule that an Open names by its number. If other approvers were faster, that
// rule may be replaced or removed by now, and a signature then has no effect.
func (g *Gate) confirmPreviousRule(ctx context.Context, step *plan.Step, o *fsm.CeremonyRequest, shown api.KeyRule) error {
	if shown.Approvals == 0 { // the key has no rule, which checkRuleMatchesReview has compared with the Open
		return nil
	}
	contradicts := func(rule api.KeyRule) bool {
		same := wire.SameRule(describe.RuleFromWire(rule), describe.RuleFromWire(shown))
		return rule.Number < o.Rule.Number || rule.Number == o.Rule.Number && !same
	}
	return g.confirmPreviousValue(ctx, step, "the rule of key "+o.KeyName(), func(ctx context.Context) (bool, error) {
		list, err := g.Session.Client.KeyRuleList(ctx, api.KeyRuleQuery{Key: o.KeyName()})
		return !slices.ContainsFunc(list.Rules, contradicts), err
	})
}

// confirmPreviousKeySettings checks the key's rule and its number of copies, as the review has shown them.
func (g *Gate) confirmPreviousKeySettings(ctx context.Context, step *plan.Step, o *fsm.CeremonyRequest, c *plan.KeyChange) error {
	shown, actual := c.Before.Copies, o.KeyPolicy.Before.Copies
	if err := g.confirmPreviousRule(ctx, step, o, c.Rule); err != nil {
		return err
	} else if shown == actual || shown == c.After.Copies {
		return nil // the review was right, or the step does not change the copies
	}
	// Nodes do not tell the author whether the key or the policy sets a number, so 0 stands for that of the policy.
	sameUnder := func(p api.Policy) bool { return cmp.Or(shown, p.Copies) == cmp.Or(actual, p.Copies) }
	return g.confirmPreviousValue(ctx, step, c.Subject(), func(ctx context.Context) (bool, error) {
		for _, earlier := range step.Plan.Steps[:step.Index] {
			if policy, ok := earlier.Terms.(*plan.PolicyChange); ok {
				return sameUnder(policy.Before), nil // the review was written under that policy
			}
		}
		if !g.IsOperator { // only the operators, who must sign too, can read the policy
			return shown == 0 || actual == 0, nil
		}
		policy, err := g.Session.Client.PolicyShow(ctx)
		return sameUnder(policy), err
	})
}
