package plan

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Change holds the terms (parameters) of a step that edits the cluster's configuration, including the state before and
// after the step. It is a [*PolicyChange], [*ClientChange], [*KeyChange] or [*RuleChange].
type Change interface {
	// Explain describes the change as a whole. A plan may need several steps for it.
	Explain() review.Step

	Terms
	Subject() string // what is changed, such as "policy" or "key NAME"
	Position() *Sequence
}

// Sequence is the position of a change among the steps of a plan.
//
// Changes are ordered in rounds. The steps of one round are independent of each other, so adjacent steps of a round
// form a group, which may run concurrently.
type Sequence struct {
	// Round is assigned when the plan is drafted.
	Round int `json:"round"`

	later []Change // the following steps with the same subject; set by Parse
}

// Position implements [Change] for the types that embed a Sequence.
func (s *Sequence) Position() *Sequence { return s }

// LaterSteps returns the following steps of the plan that have the same subject.
func (s *Sequence) LaterSteps() []Change { return s.later }

// IsBatchableChange reports whether a step is a change of a client, key or rule.
func (step *Step) IsBatchableChange() bool {
	_, ok := step.Terms.(Change)
	return ok && step.Group != "" // a change of the policy has no group
}

// facts returns the step's [Facts]: the texts that approvers review, and the properties that control how the step
// runs. It copies the texts from shown, the change's description, and puts the step in the group of its round.
func (s *Sequence) facts(step *Step, shown review.Step) Facts {
	group := fmt.Sprint("round ", s.Round)
	if step.Index > 0 && step.Plan.Steps[step.Index-1].Group == group {
		first := step.Plan.Steps[step.Index-1].GroupStart
		shown.Details = append(shown.Details, fmt.Sprintf("runs together with step %d, and may finish first", first+1))
	}
	return Facts{
		Text: shown.Text, Details: shown.Details, Irreversible: shown.Final, Warnings: shown.Warnings, Group: group,
	}
}

// linkChanges records in each change the later changes that have the same subject.
func linkChanges(steps []*Step) {
	bySubject := map[string][]Change{}
	for _, step := range steps {
		if c, ok := step.Terms.(Change); ok {
			bySubject[c.Subject()] = append(bySubject[c.Subject()], c)
		}
	}
	for _, changes := range bySubject {
		for i, c := range changes {
			c.Position().later = changes[i+1:]
		}
	}
}

// ConflictError returns the error for a step whose subject has changed since the plan was created.
func (step *Step) ConflictError(subject string) error {
	return cause.CeremonyMustEnd.Wrap(fmt.Errorf("%s has changed since the plan was made", subject),
		fmt.Sprintf("%.16s", step.Plan.ID))
}

// PolicyChange changes the policy, or how many operators must approve.
type PolicyChange struct {
	Sequence
	Before          api.Policy `json:"before"`
	After           api.Policy `json:"after"`
	ApprovalsBefore int        `json:"approvals_before"`
	ApprovalsAfter  int        `json:"approvals_after"`
}

func (c *PolicyChange) Subject() string { return "policy" }

// Explain implements [Change].
func (c *PolicyChange) Explain() review.Step {
	s := review.Step{Kind: "policy", Text: "change the policy"}
	old, next := c.Before, c.After
	s.AddField("approvals", fmt.Sprint(c.ApprovalsBefore), fmt.Sprint(c.ApprovalsAfter))
	s.AddField("dual-control", fmt.Sprint(describe.HasDualControl(old)), fmt.Sprint(describe.HasDualControl(next)))
	if old.RequireAudit != nil || next.RequireAudit != nil {
		s.AddField("require-audit", fmt.Sprint(describe.RequiresAudit(old)), fmt.Sprint(describe.RequiresAudit(next)))
	}
	s.AddField("copies", fmt.Sprint(old.Copies), fmt.Sprint(next.Copies))
	s.AddField("threshold", describe.Threshold(old), describe.Threshold(next))
	s.AddField("stale-for", describe.Seconds(old.StaleForSeconds), describe.Seconds(next.StaleForSeconds))
	s.AddField("delete-after", describe.Seconds(old.DeleteAfterSeconds), describe.Seconds(next.DeleteAfterSeconds))
	s.AddField("legacy", describe.Legacy(old), describe.Legacy(next))
	s.Warnings = []string{"changing the policy cancels all other open ceremonies and plans"}
	if describe.EndsRebuild(next) {
		s.Warnings = append(s.Warnings, review.EndRebuildWarning)
	}
	if describe.DisablesRequireAudit(next) {
		s.Warnings = append(s.Warnings, review.RequireAuditOffWarning)
	}
	if c.DisablesDualControl() {
		s.Warnings = append(s.Warnings, review.DualControlOffWarning)
	} else if describe.HasDualControl(next) && c.ApprovalsAfter == 1 {
		s.Warnings = append(s.Warnings, describe.SingleApprovalWarning)
	}
	return s
}

// DisablesDualControl reports whether the change turns off dual control, under which granting access needs approvals.
func (c *PolicyChange) DisablesDualControl() bool {
	return describe.HasDualControl(c.Before) && !describe.HasDualControl(c.After)
}

// OperatorsAfter returns set with the new number of required approvals.
func (c *PolicyChange) OperatorsAfter(set fsm.OperatorSet) fsm.OperatorSet {
	set.Approvals = c.ApprovalsAfter
	return set
}

// Describe implements [Terms]. It validates the change, and adds to the text of Explain how the step is approved.
func (c *PolicyChange) Describe(step *Step) (Facts, error) {
	facts := c.facts(step, c.Explain())
	facts.Ceremony = fsm.CeremonyOperatorChange
	facts.RequestFields = []string{"Proposal"} // the optional fields that the ceremony request may have
	facts.Group = ""                           // a policy change aborts all other open ceremonies, so it runs alone
	if c.ApprovalsAfter > 1 && c.ApprovalsAfter == len(step.Operators.Operators) {
		facts.Warnings = append(facts.Warnings, review.AllMustApproveWarning)
	}
	// Rebuilding and RequireAudit are nil if the policy omits them. While one is on, the new policy must state
	// explicitly whether it stays on.
	if describe.IsRebuilding(c.Before) && c.After.Rebuilding == nil {
		return facts, errors.New("the cluster is being rebuilt, and the new policy must specify whether that " +
			"continues; set Policy.Rebuilding")
	}
	if describe.RequiresAudit(c.Before) && c.After.RequireAudit == nil {
		return facts, errors.New("auditing is required, and the new policy must specify whether that continues; " +
			"set Policy.RequireAudit")
	}
	if err := c.OperatorsAfter(step.Operators).Validate(); err != nil {
		return facts, err
	}
	return facts, verify.Equal("current number of approvals", c.ApprovalsBefore, step.Operators.Approvals)
}

// IsApplied reports whether the responding member has the new policy and the new number of approvals.
func (c *PolicyChange) IsApplied(ctx context.Context, member *client.Client) (bool, error) {
	set, err := member.OperatorList(ctx)
	if err != nil || set.Approvals != c.ApprovalsAfter {
		return false, err
	}
	policy, err := member.PolicyShow(ctx)
	return wire.SamePolicy(c.After, policy), err
}
