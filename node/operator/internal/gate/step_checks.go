package gate

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

var errStepHasNoCeremony = errors.New("the step has no ceremony")

// CheckStepTerms compares an Open with the terms of its step: the recipients, and every field that the step lists.
// CheckCommonFields has checked the kind and all other fields. A kind of step that is missing here permits nothing.
func CheckStepTerms(step *plan.Step, o *fsm.CeremonyRequest) error {
	switch s := step.Terms.(type) {
	case *plan.Join:
		return checkJoinStep(s, step, o)
	case *plan.Create:
		return checkCreateStep(s, step, o)
	case *plan.Escrow:
		return verify.Escrow(o.Escrow, s.Request())
	case *plan.Export: // the review shows no rule, so no signature may count for one
		return cmp.Or(verify.KeyExport(o, s.Ref(), step.Plan.Doc.Author), checkRuleMatchesReview(o, api.KeyRule{}))
	case *plan.Provision:
		return checkProvisionStep(s, step, o)
	case *plan.Refill:
		return checkProvisionStep(&s.Provision, step, o)
	case *plan.Reshare:
		return checkReshareStep(s.ShareTerms, step, o, verify.DKEKChange{})
	case *plan.Deal:
		return checkReshareStep(s.ShareTerms, step, o, verify.DKEKChange{Rekey: true})
	case *plan.Retire:
		return checkReshareStep(s.ShareTerms, step, o, verify.DKEKChange{RetiredKCV: s.Former})
	case *plan.Rewrap:
		return checkRewrapStep(s, step, o)
	case *plan.Resume:
		return checkResumeStep(s, step, o)
	case *plan.PolicyChange:
		return checkPolicyStep(s, step, o)
	case *plan.ClientChange:
		return checkClientStep(s, o)
	case *plan.KeyChange:
		return checkKeyStep(s, step, o)
	case *plan.RuleChange:
		return checkRuleStep(s, o)
	}
	return errStepHasNoCeremony
}

func checkJoinStep(s *plan.Join, step *plan.Step, o *fsm.CeremonyRequest) error {
	if o.Permit == nil || !verify.PermitMatches(o.Permit, s.TokenRequest(step)) {
		return errors.New("it permits something else than the join token of this step")
	}
	return nil
}

func checkCreateStep(s *plan.Create, step *plan.Step, o *fsm.CeremonyRequest) error {
	err := cmp.Or(
		verify.DealingPlan(o, plan.EndpointsOf(step.Plan.Doc.Members), verify.SharingSpec{ShareFiles: s.From.Parts()}),
		verify.Equal("threshold", o.Plan.Threshold, s.Threshold),
	)
	if s.From != nil {
		return cmp.Or(err, verify.Equal("check value", o.Plan.KCV.String(), s.From.KCV))
	}
	return cmp.Or(err, verify.Equal("number of dealers", len(o.Plan.Dealers), len(o.Plan.Holders)))
}

func checkProvisionStep(s *plan.Provision, step *plan.Step, o *fsm.CeremonyRequest) error {
	target, err := step.Plan.Staying(s.Node)
	return cmp.Or(err, verify.Recipients(o, plan.EndpointsOf(target)...))
}

// checkReshareStep checks the holders and the threshold of a reshare. A holder that the plan shows with a card must not name
// a kind of device for which its host combines the shares.
func checkReshareStep(s plan.ShareTerms, step *plan.Step, o *fsm.CeremonyRequest, change verify.DKEKChange) error {
	recipients, err := trust.RecipientsOf(o)
	for _, to := range recipients {
		if m, _ := step.Plan.Member(to.Node.Node.String()); plan.MovesToHost(m.DeviceKind, to.DeviceKind) {
			return errors.New("the host of " + m.Name + " would combine the shares itself, and not in a card")
		}
	}
	holders, _ := step.Plan.Staying(s.Holders...) // Describe has checked them
	want := verify.SharingSpec{Holders: plan.EndpointsOf(holders), ShareFiles: plan.SourceOf(step).Parts(), Change: change}
	return cmp.Or(err, verify.DealingPlan(o, plan.EndpointsOf(step.Plan.Doc.Members), want),
		verify.Equal("threshold", o.Plan.Threshold, s.Threshold))
}

func checkRewrapStep(s *plan.Rewrap, step *plan.Step, o *fsm.CeremonyRequest) error {
	hosts, _ := step.Plan.Staying(s.Writer, s.Checker) // Describe has checked them
	return cmp.Or(verify.Rewrap(o, plan.EndpointsOf(hosts)),
		verify.Equal("former DKEK", o.Rewrap.Former.KCV.String(), s.Former))
}

func checkPolicyStep(c *plan.PolicyChange, step *plan.Step, o *fsm.CeremonyRequest) error {
	p, set := o.Proposal, c.OperatorsAfter(step.Operators)
	// Given its own policy, Changes compares only the operators and the approvals. The policy follows below.
	if p.Changes(set, p.Policy) || p.EndsDualControl != c.EndsDualControl() {
		return errors.New("it proposes other operators, approvals or dual control than the step")
	}
	return verify.ProposedPolicy(c.After, p)
}

func checkClientStep(c *plan.ClientChange, o *fsm.CeremonyRequest) error {
	if !c.Matches(wire.ClientOf(o.Permit.Client), c.After) || !c.Matches(wire.ClientOf(o.Permit.Before), c.Before) {
		return fmt.Errorf("it permits to %s, with other terms than the step", api.OneLine(o.Permit.String()))
	}
	for _, r := range []*fsm.ClientPermissions{o.Permit.Client, o.Permit.Before} {
		if r != nil && r.ValidFor != 0 {
			return errors.New("it gives the client a duration, which no step does")
		}
	}
	return nil
}

func checkKeyStep(c *plan.KeyChange, step *plan.Step, o *fsm.CeremonyRequest) error {
	before := wire.ListOf(o.KeyPolicy.Before.Clients, dkek.Fingerprint.String)
	return cmp.Or(verify.KeyPolicyChange(o, c.Request(step)), checkRuleMatchesReview(o, c.Rule),
		verify.Equal("list of present clients", before, strings.Join(c.Before.Clients, "; ")))
}

func checkRuleStep(c *plan.RuleChange, o *fsm.CeremonyRequest) error {
	if o.Change.Name != c.Key || !wire.SameRule(o.Change.Rule, describe.RuleFromWire(c.After)) {
		return fmt.Errorf("it sets another rule than the step: %.200q for key %.128q", o.Change.Rule, o.Change.Name)
	}
	return checkRuleMatchesReview(o, c.Before)
}

// checkRuleMatchesReview checks that an Open names the rule that the review has shown. One that the same plan sets has no
// number yet.
func checkRuleMatchesReview(o *fsm.CeremonyRequest, shown api.KeyRule) error {
	named := cmp.Or(o.Rule, &fsm.RuleRef{})
	if named.Approvals != shown.Approvals || named.Number != cmp.Or(shown.Number, named.Number) {
		return errors.New("the key has another rule than the step shows")
	}
	return nil
}
