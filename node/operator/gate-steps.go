package operator

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// checkStep compares an Open with the terms of its step: the recipients, and every field that the step lists.
// checkTerms has checked the kind and all other fields. A kind of step that is missing here permits nothing.
func checkStep(at *planned, o *fsm.Open) error {
	switch s := at.step.(type) {
	case *joinStep:
		return checkJoinStep(s, at, o)
	case *createStep:
		return checkCreateStep(s, at, o)
	case *escrowStep:
		return checkEscrow(o.Escrow, s.request())
	case *provisionStep:
		return checkProvisionStep(s, at, o)
	case *refillStep:
		return checkProvisionStep(&s.provisionStep, at, o)
	case *reshareStep:
		return checkShares(s.shareTerms, at, o, dkekChange{})
	case *dealStep:
		return checkShares(s.shareTerms, at, o, dkekChange{replaces: true})
	case *retireStep:
		return checkShares(s.shareTerms, at, o, dkekChange{retires: s.Former})
	case *rewrapStep:
		return checkRewrapStep(s, at, o)
	case *policyStep:
		return checkPolicyStep(s, at, o)
	case *clientStep:
		return checkClientStep(s, o)
	case *keyStep:
		return checkKeyStep(s, at, o)
	case *ruleStep:
		return checkRuleStep(s, o)
	}
	return errors.New("the step has no ceremony")
}

func checkJoinStep(s *joinStep, at *planned, o *fsm.Open) error {
	if o.Permit == nil || !permitsOnly(o.Permit, s.tokenRequest(at)) {
		return errors.New("it permits something else than the join token of this step")
	}
	return nil
}

func checkCreateStep(s *createStep, at *planned, o *fsm.Open) error {
	return cmp.Or(
		checkSharing(o, endpointsOf(at.plan.doc.Members), sharing{}),
		checkEqual("threshold", o.Plan.Threshold, s.Threshold),
		checkEqual("number of dealers", len(o.Plan.Dealers), len(o.Plan.Holders)),
	)
}

func checkProvisionStep(s *provisionStep, at *planned, o *fsm.Open) error {
	target, err := at.plan.staying(s.Node)
	return cmp.Or(err, checkRecipients(o, endpointsOf(target)...))
}

func checkShares(s shareTerms, at *planned, o *fsm.Open, change dkekChange) error {
	recipients, err := trust.RecipientsOf(o)
	for _, to := range recipients {
		if m, _ := at.plan.member(to.Node.Node.String()); hostCombines(to.DeviceKind) && !hostCombines(m.DeviceKind) {
			return errors.New("the host of " + m.Name + " would combine the shares itself, and not in a card")
		}
	}
	holders, _ := at.plan.staying(s.Holders...) // facts has checked them
	return cmp.Or(err, checkSharing(o, endpointsOf(holders), sharing{change: change}),
		checkEqual("threshold", o.Plan.Threshold, s.Threshold))
}

// hostCombines reports whether an honest host has the whole DKEK when it fills a kind of device. "" is any kind.
func hostCombines(kind string) bool {
	traits := devicekind.Named(kind)
	return kind == "" || traits.Software || traits.HostKeepsShares
}

func checkRewrapStep(s *rewrapStep, at *planned, o *fsm.Open) error {
	hosts, _ := at.plan.staying(s.Writer, s.Checker) // describe has checked them
	return cmp.Or(checkRewrap(o, endpointsOf(hosts)), checkEqual("former DKEK", o.Rewrap.Former.KCV.String(), s.Former))
}

func checkPolicyStep(c *policyStep, at *planned, o *fsm.Open) error {
	p, set := o.Proposal, c.operatorsAfter(at.operators)
	if p.Changes(set, p.Policy) || p.EndsDualControl != c.endsDualControl() {
		return errors.New("it proposes other operators, approvals or dual control than the step")
	}
	return checkPolicy(c.After, p)
}

func checkClientStep(c *clientStep, o *fsm.Open) error {
	if !c.matches(clientOf(o.Permit.Client), c.After) || !c.matches(clientOf(o.Permit.Before), c.Before) {
		return fmt.Errorf("it permits to %s, with other terms than the step", api.OneLine(o.Permit.String()))
	}
	for _, r := range []*fsm.ClientRights{o.Permit.Client, o.Permit.Before} {
		if r != nil && r.ValidFor != 0 {
			return errors.New("it gives the client a duration, which no step does")
		}
	}
	return nil
}

func checkKeyStep(c *keyStep, at *planned, o *fsm.Open) error {
	before := listOf(o.KeyPolicy.Before.Clients, dkek.Fingerprint.String)
	return cmp.Or(checkPolicyChange(o, c.request(at)), checkPresentRule(o, c.Rule),
		checkEqual("list of present clients", before, strings.Join(c.Before.Clients, "; ")))
}

func checkRuleStep(c *ruleStep, o *fsm.Open) error {
	if o.Change.Name != c.Key || !sameRule(o.Change.Rule, describe.RuleFromWire(c.After)) {
		return fmt.Errorf("it sets another rule than the step: %.200q for key %.128q", o.Change.Rule, o.Change.Name)
	}
	return checkPresentRule(o, c.Before)
}

// checkPresentRule checks that an Open names the rule that the review has shown. One that the same plan sets has no
// number yet.
func checkPresentRule(o *fsm.Open, shown api.KeyRule) error {
	named := cmp.Or(o.Rule, &fsm.RuleRef{})
	if named.Approvals != shown.Approvals || named.Number != cmp.Or(shown.Number, named.Number) {
		return errors.New("the key has another rule than the step shows")
	}
	return nil
}
