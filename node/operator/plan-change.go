package operator

import (
	"cmp"
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// changeStep is a [*policyStep], [*clientStep], [*keyStep] or [*ruleStep].
type changeStep interface {
	// Explain describes the change as a whole. A plan may need several steps for it.
	Explain() stepReview

	step
	subject() string
	position() *changePosition
}

// changePosition is the position of a change among the steps of a plan.
type changePosition struct {
	// Round is set by PlanChanges. The steps of one round are independent of each other.
	Round int `json:"round"`

	later []changeStep // the following steps with the same subject; nil until linkChanges has run
}

func (s *changePosition) position() *changePosition { return s }

// laterSteps returns the following steps of the plan that have the same subject.
func (s *changePosition) laterSteps() []changeStep { return s.later }

// inRound reports whether a step is a change of a client, key or rule.
func (at *planned) inRound() bool {
	_, ok := at.step.(changeStep)
	return ok && at.group != ""
}

// facts returns what all kinds of change have in common.
func (s *changePosition) facts(at *planned, shown stepReview) stepFacts {
	if s.later == nil {
		linkChanges(at.plan.steps)
	}
	group := fmt.Sprint("round ", s.Round)
	if at.index > 0 && at.plan.steps[at.index-1].group == group {
		first := at.plan.steps[at.index-1].first
		shown.Details = append(shown.Details, fmt.Sprintf("does not wait for step %d or any later one", first+1))
	}
	return stepFacts{
		text: shown.Text, details: shown.Details, final: shown.Final, warnings: shown.Warnings, group: group,
	}
}

func linkChanges(steps []*planned) {
	bySubject := map[string][]changeStep{}
	for _, at := range steps {
		if c, ok := at.step.(changeStep); ok {
			bySubject[c.subject()] = append(bySubject[c.subject()], c)
		}
	}
	for _, changes := range bySubject {
		for i, c := range changes {
			c.position().later = changes[i+1:]
		}
	}
}

// changedMeanwhile is the error of a step that does not find the value which it is to replace.
func (at *planned) changedMeanwhile(what string) error {
	return hints.With(fmt.Sprintf("run nodectl plan cancel %.16s, and give the same command again", at.plan.id),
		fmt.Errorf("%s has changed since the plan was made", what))
}

// policyStep changes the policy, or how many operators must approve.
type policyStep struct {
	changePosition
	Before          api.Policy `json:"before"`
	After           api.Policy `json:"after"`
	ApprovalsBefore int        `json:"approvals_before"`
	ApprovalsAfter  int        `json:"approvals_after"`
}

func (c *policyStep) subject() string { return "policy" }

// Explain implements [changeStep].
func (c *policyStep) Explain() stepReview {
	s, old, next := stepReview{Kind: "policy", Text: "change the policy"}, c.Before, c.After
	s.field("approvals", fmt.Sprint(c.ApprovalsBefore), fmt.Sprint(c.ApprovalsAfter))
	s.field("dual-control", fmt.Sprint(describe.HasDualControl(old)), fmt.Sprint(describe.HasDualControl(next)))
	s.field("copies", fmt.Sprint(old.Copies), fmt.Sprint(next.Copies))
	s.field("threshold", describe.Threshold(old), describe.Threshold(next))
	s.field("stale-for", describe.Seconds(old.StaleForSeconds), describe.Seconds(next.StaleForSeconds))
	s.field("delete-after", describe.Seconds(old.DeleteAfterSeconds), describe.Seconds(next.DeleteAfterSeconds))
	s.field("legacy", describe.Legacy(old), describe.Legacy(next))
	s.Warnings = []string{"a change of the policy ends all other open ceremonies and plans"}
	if c.endsDualControl() {
		s.Warnings = append(s.Warnings, dualControlEnds)
	} else if describe.HasDualControl(next) && c.ApprovalsAfter == 1 {
		s.Warnings = append(s.Warnings, describe.OneApproval)
	}
	return s
}

func (c *policyStep) endsDualControl() bool {
	return describe.HasDualControl(c.Before) && !describe.HasDualControl(c.After)
}

func (c *policyStep) operatorsAfter(set fsm.OperatorSet) fsm.OperatorSet {
	set.Approvals = c.ApprovalsAfter
	return set
}

func (c *policyStep) describe(at *planned) (stepFacts, error) {
	facts := c.facts(at, c.Explain())
	facts.ceremony, facts.fields, facts.group = fsm.CeremonyGovern, []string{"Proposal"}, ""
	if c.ApprovalsAfter > 1 && c.ApprovalsAfter == len(at.operators.Operators) {
		facts.warnings = append(facts.warnings, allMustApprove)
	}
	return facts, cmp.Or(c.operatorsAfter(at.operators).Validate(),
		checkEqual("present number of approvals", c.ApprovalsBefore, at.operators.Approvals))
}

// inForce reports whether the member that answers has the new policy.
func (c *policyStep) inForce(ctx context.Context, member *client.Client) (bool, error) {
	set, err := member.OperatorList(ctx)
	if err != nil || set.Approvals != c.ApprovalsAfter {
		return false, err
	}
	policy, err := member.PolicyShow(ctx)
	return samePolicy(c.After, policy), err
}
