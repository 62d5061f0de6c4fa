package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// Change is a [*PolicyChange], [*ClientChange], [*KeyChange] or [*RuleChange]. Its values must have the form and the
// order in which nodes report them.
type Change interface {
	// Explain describes the change as a whole. A plan may need several steps for it.
	Explain() PlanStep

	step
	subject() string
	position() *sequence
}

// PlanChanges returns a plan that makes some changes, at most one for each client, key and rule. Between its steps,
// no client can use a key in a way that is allowed neither before nor after the plan. A lifetime of 0 is a day.
// It refuses changes that have no such order, and below command version 11 those that need rights and limits set
// in one step, a token, a login or an end.
//
// If the caller has an unfinished plan with this intention, PlanChanges returns that one. Otherwise it returns
// [ErrUnchanged] if there are no changes.
func (op *Operator) PlanChanges(
	ctx context.Context, intention, reason string, lifetime time.Duration, changes []Change,
) (*Plan, error) {
	p, err := op.findPlan(ctx, intention)
	if err != nil || p != nil && p.Refusal == nil && p.Done < len(p.steps) && p.Mine {
		return p, err
	} else if len(changes) == 0 {
		return nil, ErrUnchanged
	}
	steps, err := orderChanges(changes)
	if err != nil {
		return nil, err
	}
	status, err := op.client.ClusterStatus(ctx)
	if err != nil {
		return nil, err
	}
	for _, s := range steps {
		if c, ok := s.(*ClientChange); ok && status.CommandVersion < fsm.RightsWithLimitsSince && c.isCombined() {
			return nil, hints.With("nothing was changed; first run nodectl cluster upgrade",
				fmt.Errorf("setting the rights and limits of client %s in one step needs command version %d",
					c.Name, fsm.RightsWithLimitsSince))
		} else if ok && status.CommandVersion < fsm.ClientAuthSince && c.hasAuthOrEnd() {
			return nil, hints.With("nothing was changed; first run nodectl cluster upgrade",
				fmt.Errorf("the token, login or end of client %s needs command version %d",
					c.Name, fsm.ClientAuthSince))
		}
	}
	return op.newPlan(ctx, planDraft{intention: intention, reason: reason, lifetime: lifetime, steps: steps})
}

// refreshForCeremony updates the pinned members, except within a round of changes. Those have hundreds of ceremonies,
// none of which moves a share, and the gate compares their nodes with the plan.
func (op *Operator) refreshForCeremony(ctx context.Context) error {
	if r := op.run; r != nil && r.next < len(r.plan.steps) {
		if _, ok := r.plan.steps[r.next].step.(Change); ok {
			return nil
		}
	}
	return op.trust.Refresh(ctx)
}

// sequence is the position of a change among the steps of a plan.
type sequence struct {
	// Round is set by PlanChanges. The steps of one round are independent of each other.
	Round int `json:"round"`

	later []Change // the following steps with the same subject; nil until linkChanges has run
}

func (s *sequence) position() *sequence { return s }

// facts returns what all kinds of change have in common.
func (s *sequence) facts(at *planned, shown PlanStep) stepFacts {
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
	bySubject := map[string][]Change{}
	for _, at := range steps {
		if c, ok := at.step.(Change); ok {
			bySubject[c.subject()] = append(bySubject[c.subject()], c)
		}
	}
	for _, changes := range bySubject {
		for i, c := range changes {
			c.position().later = changes[i+1:]
		}
	}
}

// field adds a value to the details, with the former one if that differs.
func (s *PlanStep) field(name, before, after string) {
	if before != after {
		after = cmp.Or(before, "none") + " -> " + cmp.Or(after, "none")
	}
	if after != "" {
		s.Details = append(s.Details, api.OneLine(name+": "+after))
	}
}

// changedMeanwhile is the error of a step that does not find the value which it is to replace.
func (at *planned) changedMeanwhile(what string) error {
	return hints.With(fmt.Sprintf("run nodectl plan cancel %.16s, and give the same command again", at.plan.id),
		fmt.Errorf("%s has changed since the plan was made", what))
}

// PolicyChange changes the policy, or how many operators must approve.
type PolicyChange struct {
	sequence
	Before          api.Policy `json:"before"`
	After           api.Policy `json:"after"`
	ApprovalsBefore int        `json:"approvals_before"`
	ApprovalsAfter  int        `json:"approvals_after"`
}

func (c *PolicyChange) subject() string { return "policy" }

// Explain implements [Change].
func (c *PolicyChange) Explain() PlanStep {
	s, old, next := PlanStep{Kind: "policy", Text: "change the policy"}, c.Before, c.After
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

func (c *PolicyChange) endsDualControl() bool {
	return describe.HasDualControl(c.Before) && !describe.HasDualControl(c.After)
}

func (c *PolicyChange) operatorsAfter(set fsm.OperatorSet) fsm.OperatorSet {
	set.Approvals = c.ApprovalsAfter
	return set
}

func (c *PolicyChange) describe(at *planned) (stepFacts, error) {
	facts := c.facts(at, c.Explain())
	facts.ceremony, facts.fields, facts.group = fsm.CeremonyGovern, []string{"Proposal"}, ""
	if c.ApprovalsAfter > 1 && c.ApprovalsAfter == len(at.operators.Operators) {
		facts.warnings = append(facts.warnings, allMustApprove)
	}
	return facts, cmp.Or(c.operatorsAfter(at.operators).Validate(),
		checkEqual("present number of approvals", c.ApprovalsBefore, at.operators.Approvals))
}

func (c *PolicyChange) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	set, err := v.op.client.OperatorList(ctx)
	if err != nil || set.Approvals != c.ApprovalsAfter {
		return false, err
	}
	policy, err := v.op.client.PolicyShow(ctx)
	return samePolicy(c.After, policy), err
}

func (c *PolicyChange) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	if err := c.guard(ctx, r, at, nil); err != nil {
		return api.Ceremony{}, err
	}
	policy := c.After
	if c.endsDualControl() {
		policy.DualControl = new(false)
	}
	return r.op.Govern(ctx, api.GovernRequest{
		Number: at.operators.Number, Approvals: c.ApprovalsAfter, Policy: &policy, CeremonyTerms: at.ceremonyTerms(),
	})
}

func (c *PolicyChange) permits(_ *planRun, at *planned, o *fsm.Open) error {
	p, set := o.Proposal, c.operatorsAfter(at.operators)
	if p.Changes(set, p.Policy) || p.EndsDualControl != c.endsDualControl() {
		return errors.New("it proposes other operators, approvals or dual control than the step")
	}
	return checkPolicy(c.After, p)
}

func verbSet(verbs []api.Verb) (set fsm.Verbs) {
	for _, verb := range verbs {
		one, _ := fsm.ParseVerbs([]string{string(verb)}) // nodes refuse an unknown one
		set |= one
	}
	return set
}

func verbList(set fsm.Verbs) []api.Verb {
	return slices.DeleteFunc(api.Verbs(), func(verb api.Verb) bool { return verbSet([]api.Verb{verb})&set == 0 })
}
