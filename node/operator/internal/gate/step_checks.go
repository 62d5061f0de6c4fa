package gate

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file compares a ceremony request, which an untrusted node wrote, with the terms of the plan
// step that the approver reviewed. The checks send no requests. Where a function combines several
// of them with cmp.Or, it returns the first error.
//
// Two kinds of plan appear here. Package plan and step.Plan are about the operators' plan, whose
// description for the approvers is "the review". req.Plan is the dealing plan of a new sharing.
//
// Much of the comparing is done by package verify, which expects the API request that an operator would
// send for the change. The terms of a step supply it through methods such as Request.

var errStepHasNoCeremony = errors.New("the step has no ceremony, so no signature should be requested for it")

// CheckStepTerms checks the parts of req that are specific to the kind of step: the recipients of
// shares, and the optional fields that [CheckCommonFields] permits for the step. It rejects every
// request for a kind of step that has no case here.
//
// req must have passed [CheckCommonFields]. That ensures that it is of the step's ceremony kind, so
// the pointer fields that belong to that kind are not nil.
func CheckStepTerms(step *plan.Step, req *fsm.CeremonyRequest) error {
	switch terms := step.Terms.(type) {
	case *plan.Join:
		return checkJoinStep(terms, step, req)
	case *plan.Create:
		return checkCreateStep(terms, step, req)
	case *plan.Escrow:
		return verify.Escrow(req.Escrow, terms.Request())
	case *plan.Export:
		// The review of an export shows no approval rule. The key must not have one, or the
		// signature could count as an approval under a rule that the approver has not seen.
		return cmp.Or(
			verify.KeyExport(req, terms.Ref(), step.Plan.Doc.Author),
			checkRuleMatchesReview(req, api.KeyRule{} /* no rule */),
		)
	case *plan.Provision:
		return checkProvisionStep(terms, step, req)
	case *plan.Refill: // reprovisions a device during a rekey
		return checkProvisionStep(&terms.Provision, step, req)
	case *plan.Reshare:
		return checkReshareStep(terms.ShareTerms, step, req, verify.DKEKChange{})
	case *plan.Deal: // a reshare that generates a new DKEK, and so starts a rekey
		return checkReshareStep(terms.ShareTerms, step, req, verify.DKEKChange{Rekey: true})
	case *plan.Retire: // a reshare that erases the shares of the former DKEK
		return checkReshareStep(terms.ShareTerms, step, req, verify.DKEKChange{RetiredKCV: terms.Former})
	case *plan.Rewrap:
		return checkRewrapStep(terms, step, req)
	case *plan.PolicyChange:
		return checkPolicyStep(terms, step, req)
	case *plan.OperatorChange:
		return checkOperatorStep(terms, step, req)
	case *plan.ClientChange:
		return checkClientStep(terms, req)
	case *plan.KeyChange:
		return checkKeyStep(terms, step, req)
	case *plan.RuleChange:
		return checkRuleStep(terms, req)
	}
	return errStepHasNoCeremony
}

// checkJoinStep checks that req permits only the creation of the planned join token.
func checkJoinStep(terms *plan.Join, step *plan.Step, req *fsm.CeremonyRequest) error {
	if req.Permit == nil || !verify.PermitMatches(req.Permit, terms.TokenRequest(step)) {
		return errors.New("the ceremony permits something other than the join token of this step")
	}
	return nil
}

// checkCreateStep checks the ceremony that gives a new cluster its DKEK. Every member of the plan
// must get a share, with the planned threshold. A DKEK that is imported from share files
// (terms.From) must have the planned check value. A generated DKEK must have as many dealers as
// holders, since each dealer contributes randomness to the key.
func checkCreateStep(terms *plan.Create, step *plan.Step, req *fsm.CeremonyRequest) error {
	// Parts lists how many share files are entered at which member. It returns nil if terms.From is nil.
	err := cmp.Or(
		verify.DealingPlan(req, plan.MemberEndpoints(step.Plan.Doc.Members),
			verify.SharingSpec{ShareFiles: terms.From.Parts()}),
		verify.Equal("threshold", req.Plan.Threshold, terms.Threshold),
	)
	if terms.From != nil {
		return cmp.Or(err, verify.Equal("check value", req.Plan.KCV.String(), terms.From.KCV))
	}
	return cmp.Or(err, verify.Equal("number of dealers", len(req.Plan.Dealers), len(req.Plan.Holders)))
}

// checkProvisionStep checks that the member to provision is the only recipient of shares, and that
// the plan does not remove it.
func checkProvisionStep(terms *plan.Provision, step *plan.Step, req *fsm.CeremonyRequest) error {
	// StayingMembers looks members up in the plan, and fails if the plan removes one of them.
	target, err := step.Plan.StayingMembers(terms.Node)
	return cmp.Or(err, verify.Recipients(req, plan.MemberEndpoints(target)...))
}

// checkReshareStep checks that a reshare has the planned holders, threshold and share files. change
// specifies whether the reshare must also replace the DKEK or retire the former one. If change is zero,
// it must do neither.
//
// Each new holder proves the sharing by combining shares in a device. A card does that internally,
// but for some kinds of device the host does it, and so sees the DKEK. If the plan shows a holder with a
// card, req must not name a device of such a kind for that holder. The holder may still check the shares in memory,
// which its administrator has chosen: the plan's review lists every holder as a host that sees the DKEK.
func checkReshareStep(
	terms plan.ShareTerms, step *plan.Step, req *fsm.CeremonyRequest, change verify.DKEKChange,
) error {
	recipients, err := trust.VerifiedRecipients(req)
	if err != nil {
		return err
	}
	for _, recipient := range recipients {
		planned, _ := step.Plan.Member(recipient.Node.Node.String()) // CheckParticipants rejects unknown nodes
		if plan.ExposesDKEKToHost(planned.DeviceKind, recipient.DeviceKind) {
			return errors.New("the host of " + planned.Name +
				" would see the DKEK, because it would combine the shares itself instead of in a card")
		}
	}

	// StayingMembers cannot fail here: plan.Parse makes the same call, and rejects the plan if it fails.
	holders, _ := step.Plan.StayingMembers(terms.Holders...)
	// A reshare can read the DKEK from people's files instead of the holders' shares. StepSource describes
	// those files, and Parts lists how many are entered at which member. Without files, Parts returns nil.
	want := verify.SharingSpec{
		Holders:    plan.MemberEndpoints(holders),
		ShareFiles: plan.StepSource(step).Parts(),
		Change:     change,
	}
	if err := verify.DealingPlan(req, plan.MemberEndpoints(step.Plan.Doc.Members), want); err != nil {
		return err
	}
	return verify.Equal("threshold", req.Plan.Threshold, terms.Threshold)
}

// checkRewrapStep checks the ceremony of a rekey that wraps every key under the new DKEK. It must
// run at the planned members, one of which writes the wrapped keys while any other checks them,
// and it must name the planned former DKEK.
func checkRewrapStep(terms *plan.Rewrap, step *plan.Step, req *fsm.CeremonyRequest) error {
	// StayingMembers cannot fail here: plan.Parse makes the same call, and rejects the plan if it fails.
	hosts, _ := step.Plan.StayingMembers(terms.HostIDs()...)
	return cmp.Or(verify.Rewrap(req, plan.MemberEndpoints(hosts)),
		verify.Equal("former DKEK", req.Rewrap.Former.KCV.String(), terms.Former))
}

// checkPolicyStep checks that req proposes the planned policy and number of approvals, keeps the
// operators, and turns dual control off if and only if the step does.
func checkPolicyStep(change *plan.PolicyChange, step *plan.Step, req *fsm.CeremonyRequest) error {
	proposal := req.Proposal
	wantOperators := change.OperatorsAfter(step.Operators)
	// Changes reports whether the proposal differs from an operator set or from a policy. Only the operator
	// set, which includes the number of approvals, is of interest here. The proposal's own policy is
	// therefore passed as a dummy that always matches. ProposedPolicy checks the policy below.
	if proposal.Changes(wantOperators, proposal.Policy) || proposal.EndsDualControl != change.DisablesDualControl() {
		return errors.New("the proposed operators, number of approvals or dual control setting differ from the step")
	}
	return verify.ProposedPolicy(change.After, proposal)
}

// checkClientStep checks that req permits the planned change of a client. The client's permissions
// must match the step both after the change (Permit.Client) and before it (Permit.Before).
func checkClientStep(change *plan.ClientChange, req *fsm.CeremonyRequest) error {
	before, after := wire.ToAPIClient(req.Permit.Before), wire.ToAPIClient(req.Permit.Client)
	// Matches compares a client's identity and role with those in change, and its permissions with the
	// second argument. For a new client, before and change.Before are both nil, which matches.
	if !change.Matches(after, change.After) || !change.Matches(before, change.Before) {
		return fmt.Errorf("the request to %s does not match the step", api.OneLine(req.Permit.String()))
	}
	// A permit can state the client's expiry as a duration, which the comparison above does not
	// cover. Plans use only absolute times.
	for _, permissions := range []*fsm.ClientPermissions{req.Permit.Client, req.Permit.Before} {
		if permissions != nil && permissions.ValidFor != 0 {
			return errors.New("the ceremony sets the client's expiry as a duration, but plans use only absolute times")
		}
	}
	return nil
}

// checkKeyStep checks that req makes the planned change to a key's clients and options, and that it
// starts from the approval rule, the clients and the options shown in the review. The previous number
// of copies is left to [Gate.confirmPreviousKeySettings].
func checkKeyStep(change *plan.KeyChange, step *plan.Step, req *fsm.CeremonyRequest) error {
	if req.Permit != nil { // the step gives a schedule to a key with an approval rule
		if !verify.PermitMatches(req.Permit, change.ScheduleRequest()) {
			return errors.New("the ceremony permits something other than the rotation schedule of this step")
		}
		return checkRuleMatchesReview(req, change.Rule)
	}
	if !change.Before.EqualExceptCopies(api.KeyOptions(req.KeyPolicy.Before.KeyOptions)) {
		return errors.New("the ceremony starts from other options of the key than the review showed")
	}
	previousClients := wire.JoinFunc(req.KeyPolicy.Before.Clients, dkek.Fingerprint.String) // joined with "; "
	return cmp.Or(
		verify.KeyPolicyChange(req, change.Request(step.CeremonyTerms())),
		checkRuleMatchesReview(req, change.Rule),
		verify.Equal("list of current clients", previousClients, strings.Join(change.Before.Clients, "; ")),
	)
}

// checkRuleStep checks that req sets the planned approval rule on the planned key, and that it
// replaces the rule shown in the review.
func checkRuleStep(change *plan.RuleChange, req *fsm.CeremonyRequest) error {
	if req.Change.Name != change.Key || !wire.SameRule(req.Change.Rule, describe.RuleFromWire(change.After)) {
		return fmt.Errorf("the ceremony sets an unplanned approval rule: %.200q for key %.128q",
			req.Change.Rule, req.Change.Name)
	}
	return checkRuleMatchesReview(req, change.Before)
}

// checkRuleMatchesReview checks that req refers to the approval rule that the review showed as the
// key's current one. A zero reviewed rule means that the key must have no rule.
//
// It compares the required number of approvals and the rule's sequence number. If an earlier step of the
// same plan sets the reviewed rule, that rule had no number yet when the plan was written. Its Number is
// then 0, which matches any.
//
// The rule's approvers are not in req, and are left to [Gate.confirmPreviousRule].
func checkRuleMatchesReview(req *fsm.CeremonyRequest, reviewed api.KeyRule) error {
	actual := cmp.Or(req.Rule, &fsm.RuleRef{}) // req.Rule is nil if the key has never had a rule
	numberMatches := reviewed.Number == 0 || actual.Number == reviewed.Number
	if actual.Approvals != reviewed.Approvals || !numberMatches {
		return errors.New("the key's current approval rule is not the one shown in the plan")
	}
	return nil
}
