package gate

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// checkOperatorStep checks that req proposes the planned operators and number of approvals, with the policy that the
// review showed.
func checkOperatorStep(change *plan.OperatorChange, step *plan.Step, req *fsm.CeremonyRequest) error {
	proposal := req.Proposal
	// As in checkPolicyStep, the proposal's own policy is a dummy that always matches.
	if proposal.Changes(change.OperatorsAfter(step.Operators), proposal.Policy) || proposal.EndsDualControl {
		return errors.New("the proposed operators, number of approvals or dual control setting differ from the step")
	}
	return verify.ProposedPolicy(change.Policy, proposal)
}

// confirmPolicyStays checks that the cluster has the policy that change claims to leave alone. The plan's author could
// otherwise change the policy unnoticed.
func (g *Gate) confirmPolicyStays(ctx context.Context, step *plan.Step, change *plan.OperatorChange) error {
	return g.confirmPreviousValue(ctx, step, "the policy", func(ctx context.Context) (bool, error) {
		current, err := g.Session.Client.PolicyShow(ctx)
		return wire.SamePolicy(change.Policy, current), err
	})
}
