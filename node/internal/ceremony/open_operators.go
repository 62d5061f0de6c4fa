package ceremony

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// OpenOperatorChange opens a ceremony that replaces the operators, the number of required approvals
// and the policy with those in proposal. The existing operators approve it.
func (m *Manager) OpenOperatorChange(ctx context.Context, proposal fsm.Proposal, options Options) (*Info, error) {
	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		// Once auditing is required, a member without a required audit sink refuses audited
		// operations.
		if proposal.Policy.RequireAudit && !view.RequiresAudit() {
			if err := m.survey.Peers.CheckRequiredSinks(ctx, view); err != nil {
				return err
			}
		}
		if err := checkRulesStayBacked(view, proposal.Approvals); err != nil {
			return err
		}
		if err := checkRulesKeepApprovers(view, proposal.Operators); err != nil && !options.Stolen {
			return err
		}
		proposal.Operators = approval.NormaliseOperators(proposal.Operators)
		req.Proposal = &proposal
		return nil
	}
	return m.Open(ctx, fsm.CeremonyOperatorChange, options, fill)
}

// checkRulesStayBacked refuses to lower the operators' approvals below those of a key's rule, which that many operators
// could then bypass by exporting the DKEK. It ignores a rule that has lost too many approvers to be changed.
func checkRulesStayBacked(view *fsm.View, approvals int) error {
	cluster, _ := view.Cluster()
	set := cluster.Operators
	if approvals < 1 || approvals >= set.Approvals {
		return nil
	}
	for record := range view.NewestRules() {
		if rule := record.Rule; rule.Approvals > approvals && rule.Spare(view.Approvers(rule, set), set) >= 0 {
			return cause.PolicyBelowRule.Wrap(local.WrongState(
				"the policy cannot require fewer approvals than the %d of key %s, whose rule could then be bypassed",
				rule.Approvals, record.Name), record.Name, approvals)
		}
	}
	return nil
}

// checkRulesKeepApprovers refuses operators under which a key's rule would have too few approvers, because nobody
// could then use the key or change its rule. It ignores a rule that already has too few.
func checkRulesKeepApprovers(view *fsm.View, operators []fsm.Operator) error {
	cluster, _ := view.Cluster()
	next := fsm.OperatorSet{Operators: operators}
	for record := range view.NewestRules() {
		rule := record.Rule
		worksUnder := func(set fsm.OperatorSet) bool { return rule.Spare(view.Approvers(rule, set), set) >= 0 }
		if worksUnder(cluster.Operators) && !worksUnder(next) {
			return &api.Error{Code: api.CodeWrongState, Cause: api.CauseTooFewApprovers,
				Message: fmt.Sprintf("key %s requires approval by %s, and would be left with too few approvers",
					record.Name, rule),
				Hint: hints.For(cause.ApproverNeeded)}
		}
	}
	return nil
}
