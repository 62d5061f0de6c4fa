package gate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A ceremony can match its step exactly and still be unsafe in the cluster's current state. For
// example, a device may have been recorded as lost since the plan was written, or the plan's author
// may have misstated the setting that a step replaces. This file checks such conditions. A single
// node may be malicious, so its report is not enough: see [Environment.MajorityConfirms].
//
// MajorityConfirms calls a function once for each member that it consults. The ctx that it passes directs
// the requests of g.Session.Client to that member.
//
// "The review" is the description of the plan that each approver reads before accepting it. "The reason"
// is the author's explanation in the plan. It is passed to the checks for lost devices, because it can
// declare that a device was recorded as lost by mistake. To "refill" a device is to reprovision it during a
// rekey, that is, to replace its former DKEK with the new one.

// CheckPreconditions returns an error if the cluster's state does not allow step to run now. Some
// kinds of step have no preconditions.
//
// req is the request of the step's ceremony, and must have passed [CheckStepTerms]. Only a
// [plan.KeyChange] and a [plan.RuleChange] need it. For other steps req may be nil, which lets the
// plan's author run the check before opening the ceremony.
func (g *Gate) CheckPreconditions(ctx context.Context, step *plan.Step, req *fsm.CeremonyRequest) error {
	switch terms := step.Terms.(type) {
	case *plan.Create: // gives a new cluster its DKEK
		if err := g.checkAuditRequired(ctx, terms); err != nil {
			return err
		}
		return g.checkDualControl(ctx, terms)
	case *plan.Provision:
		return g.checkCanProvision(ctx, terms, step.Plan.Doc.NotLostSerials())
	case *plan.Deal: // starts a rekey, which goes on to load the new DKEK into every member's device
		return g.AwaitMajorityStatus(ctx, func(status api.Status) error {
			everyMember := func(string) bool { return true }
			return verify.NoLostDeviceGetsDKEK(status, step.Plan.Doc.NotLostSerials(), everyMember)
		})
	case *plan.Refill: // reprovisions one device during a rekey
		return g.AwaitMajorityStatus(ctx, func(status api.Status) error {
			return checkCanReprovision(terms, status, step.Plan.Doc.NotLostSerials())
		})
	case *plan.PolicyChange:
		return g.confirmPreviousPolicy(ctx, step, terms)
	case *plan.OperatorChange:
		return g.confirmPolicyStays(ctx, step, terms)
	case *plan.KeyChange:
		if req.Permit != nil { // the step only sets a schedule
			return g.confirmPreviousRule(ctx, step, req, terms.Rule)
		}
		return g.confirmPreviousKeySettings(ctx, step, req, terms)
	case *plan.RuleChange:
		return g.confirmPreviousRule(ctx, step, req, terms.Before)
	}
	return nil
}

// AwaitMajorityStatus waits until a majority (see [Environment.MajorityConfirms]) reports a cluster
// status that passes check. Members may lag, so it retries for [LagTimeout], and then returns the
// most recent error from check. If the result depends on a member that does not respond, it returns
// that query's error instead, once [Environment.Poll] has stopped retrying.
func (g *Gate) AwaitMajorityStatus(ctx context.Context, check func(api.Status) error) error {
	var lastCheckErr error
	passed, err := g.Env.Poll(ctx, LagTimeout, func() (bool, error) {
		return g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
			status, err := g.Session.Client.ClusterStatus(ctx)
			if err != nil {
				return false, err
			}
			checkErr := check(status)
			lastCheckErr = cmp.Or(checkErr, lastCheckErr)
			return checkErr == nil, nil
		})
	})
	if err != nil {
		return err
	}
	if passed {
		return nil
	}
	return lastCheckErr
}

// checkDualControl checks that a majority has dual control enabled, if the plan specifies it. A new
// cluster starts as a single node, which sets the initial policy and could misreport it. This check
// has the members confirm the setting before the cluster gets its DKEK.
func (g *Gate) checkDualControl(ctx context.Context, terms *plan.Create) error {
	if !terms.DualControl {
		return nil
	}
	enabled, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.Session.Client.PolicyShow(ctx)
		return policy.DualControl != nil && *policy.DualControl, err
	})
	if err == nil && !enabled {
		return cause.DualControlOff.New("%w: the cluster was created without dual control", ErrPlanDiffers)
	}
	return err
}

// checkAuditRequired is like [Gate.checkDualControl], for the policy setting that requires auditing.
func (g *Gate) checkAuditRequired(ctx context.Context, terms *plan.Create) error {
	if !terms.RequireAudit {
		return nil
	}
	required, err := g.Env.MajorityConfirms(ctx, func(ctx context.Context) (bool, error) {
		policy, err := g.Session.Client.PolicyShow(ctx)
		return describe.RequiresAudit(policy), err
	})
	if err != nil || required {
		return err
	}
	return cause.AuditNotRequired.New("%w: the cluster's policy does not require auditing", ErrPlanDiffers)
}

// checkCanProvision checks that the device to provision neither holds the former DKEK nor is
// recorded as lost. The plan can override such a record: see [verify.DeviceNotLost].
//
// Provisioning a device that holds the former DKEK can erase the device. Only a [plan.Refill] step may do
// that, because its review announces the erasure, and checkCanReprovision checks that it is safe.
func (g *Gate) checkCanProvision(ctx context.Context, terms *plan.Provision, notLost []string) error {
	return g.AwaitMajorityStatus(ctx, func(status api.Status) error {
		device := wire.MemberDevice(status, terms.Node)
		// During a rekey, NotRefilled names the members whose devices still have the former DKEK.
		if rekey := status.DKEK.Rekey; rekey != nil && slices.Contains(rekey.NotRefilled, device.Name) {
			// NewBlocked labels the error with the safeguard that refused, and adds a hint for the approver.
			return session.NewBlocked(session.GuardOrder, hints.For(cause.DeviceHasFormerDKEK),
				fmt.Errorf("the device of %s still has the former DKEK, because a rekey is unfinished", device.Name))
		}
		return verify.NoLostDeviceGetsDKEK(status, notLost, func(id string) bool { return id == terms.Node })
	})
}

// checkCanReprovision checks that a rekey may now load the new DKEK into the device of terms.Node,
// which erases the device if it is hardware. The error is a [plan.WaitingError] if a hardware device is
// next, but another that has the new DKEK is still loading its keys or does not work.
func checkCanReprovision(terms *plan.Refill, status api.Status, notLost []string) error {
	if err := verify.SharesNotLost(status); err != nil {
		return err
	}
	isTarget := func(id string) bool { return id == terms.Node }
	if err := verify.NoLostDeviceGetsDKEK(status, notLost, isTarget); err != nil {
		return err
	}
	// The planned rekey must have finished rewrapping the keys. terms.Former identifies that rekey by the
	// check value of the DKEK that it replaces.
	if !wire.IsRekeyStepDone(status, terms.Former, api.RekeyRewrap) {
		return session.NewBlocked(session.GuardOrder, hints.For(cause.KeysNotRewrapped),
			errors.New("the keys must be rewrapped under the new DKEK before a device is reprovisioned"))
	}
	memberName := wire.MemberDevice(status, terms.Node).Name
	if !slices.Contains(status.DKEK.Rekey.NotRefilled, memberName) {
		// The device no longer holds the former DKEK, for example because an earlier attempt at
		// this step has erased it.
		return nil
	}

	allowed, waitReason, err := verify.NextToReprovision(status)
	switch {
	case err != nil:
		return err
	case waitReason != "":
		return plan.WaitingError(waitReason)
	case !slices.ContainsFunc(allowed, func(d safety.Device) bool { return d.Name == memberName }):
		return session.NewBlocked(session.GuardDevices, hints.For(cause.ReprovisionBlocked),
			fmt.Errorf("the device of %s cannot be reprovisioned now", memberName))
	}
	return nil
}

// confirmPreviousValue returns an error unless a majority confirms the value that step claims to
// replace. confirms queries one member, and subject names the value in the error.
//
// The review shows a step as a difference between two values, both written by the plan's author. A
// false previous value could therefore hide a change from the approvers.
//
// If the ceremony request contains the previous value, [CheckStepTerms] normally compares it with the
// plan, and no query is needed. This function serves the remaining cases.
func (g *Gate) confirmPreviousValue(
	ctx context.Context, step *plan.Step, subject string, confirms func(context.Context) (bool, error),
) error {
	confirmed, err := g.Env.MajorityConfirms(ctx, confirms)
	if confirmed {
		return nil
	}
	if err != nil {
		return err
	}
	return fmt.Errorf("%w, or the plan misstates it", step.ConflictError(subject))
}

// confirmPreviousPolicy checks that the cluster's policy is the one that change claims to replace,
// or that the change has already taken effect.
func (g *Gate) confirmPreviousPolicy(ctx context.Context, step *plan.Step, change *plan.PolicyChange) error {
	return g.confirmPreviousValue(ctx, step, "the policy", func(ctx context.Context) (bool, error) {
		current, err := g.Session.Client.PolicyShow(ctx)
		if err != nil {
			return false, err
		}
		if wire.SamePolicy(change.Before, current) {
			return true, nil
		}
		// Other approvers may have completed the step in the meantime.
		return change.IsApplied(ctx, g.Session.Client)
	})
}

// confirmPreviousRule checks that a key's approval rule is the one shown in the review. The rules
// of a key are numbered in sequence. req refers to one by its number without listing its approvers,
// so the rule itself has to be fetched from the members.
//
// A member that shows a later rule or no rule counts as confirming. Other approvers may have
// replaced or removed the rule in the meantime, and a signature of req then has no effect.
func (g *Gate) confirmPreviousRule(
	ctx context.Context, step *plan.Step, req *fsm.CeremonyRequest, reviewed api.KeyRule,
) error {
	if reviewed.Approvals == 0 {
		return nil // the key has no rule, and checkRuleMatchesReview has checked that req agrees
	}
	contradicts := func(rule api.KeyRule) bool {
		matchesReview := wire.SameRule(describe.RuleFromWire(rule), describe.RuleFromWire(reviewed))
		return rule.Number < req.Rule.Number || (rule.Number == req.Rule.Number && !matchesReview)
	}
	subject := "the approval rule of key " + req.KeyName()
	return g.confirmPreviousValue(ctx, step, subject, func(ctx context.Context) (bool, error) {
		list, err := g.Session.Client.KeyRuleList(ctx, api.KeyRuleQuery{Key: req.KeyName()})
		return !slices.ContainsFunc(list.Rules, contradicts), err
	})
}

// confirmPreviousKeySettings checks that a key's approval rule and its number of copies (how many
// devices must hold it) are those shown in the review.
func (g *Gate) confirmPreviousKeySettings(
	ctx context.Context, step *plan.Step, req *fsm.CeremonyRequest, change *plan.KeyChange,
) error {
	// The previous number of copies, as the review showed it and as the ceremony request states it.
	reviewed, actual := change.Before.Copies, req.KeyPolicy.Before.Copies
	if err := g.confirmPreviousRule(ctx, step, req, change.Rule); err != nil {
		return err
	}
	if reviewed == actual || reviewed == change.After.Copies {
		return nil // the review was right, or the step leaves the number of copies alone
	}

	// The two numbers may still be equivalent. A key with 0 copies uses the number in the cluster's policy.
	// Nodes report only the resulting number, so the author cannot tell whether a key has that number or 0.
	equivalentUnder := func(policy api.Policy) bool {
		return cmp.Or(reviewed, policy.Copies) == cmp.Or(actual, policy.Copies)
	}
	return g.confirmPreviousValue(ctx, step, change.Subject(), func(ctx context.Context) (bool, error) {
		// Find the policy under which the review was written. If an earlier step of the plan has changed
		// the policy, that is the one which the first such step replaced. Otherwise it is the current one.
		for _, earlier := range step.Plan.Steps[:step.Index] {
			if policyChange, ok := earlier.Terms.(*plan.PolicyChange); ok {
				return equivalentUnder(policyChange.Before), nil
			}
		}
		if !g.IsOperator {
			// This approver cannot read the policy, and so accepts numbers that could be
			// equivalent. The operators, who must sign too, make the exact comparison.
			return reviewed == 0 || actual == 0, nil
		}
		policy, err := g.Session.Client.PolicyShow(ctx)
		return equivalentUnder(policy), err
	})
}
