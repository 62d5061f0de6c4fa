package gate

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// RecipientKey returns the public key to which an approver encrypts their share of the DKEK, in order to send it to a
// member during the ceremony c. The member has signed that key with the node key that the plan lists for it.
//
// The member deals the share on to whichever holders c names, and other operators may have approved c without this
// approver. RecipientKey therefore first checks that c matches step, which must read the DKEK from files, and the
// cluster file. It also verifies the approvals, since the member itself may have reported c as approved. If a check
// fails, the error wraps [ErrPlanDiffers]. A [plan.WaitingError] means that c is not shown as approved at present.
func (g *Gate) RecipientKey(
	ctx context.Context, c api.Ceremony, step *plan.Step, memberID string,
) (dkek.PublicKey, error) {
	if c.State != api.CeremonyApproved {
		return dkek.PublicKey{}, plan.WaitingError("the ceremony is not waiting for shares")
	}
	_, req, err := g.checkAgainstPlan(c, step)
	if err != nil {
		return dkek.PublicKey{}, err
	}
	if err := g.checkShareRelease(ctx, step, c, req); session.IsQueryFailure(ctx, err) {
		return dkek.PublicKey{}, err
	} else if err != nil {
		return dkek.PublicKey{}, g.planDiffersError(c, err)
	}
	recipients, _ := trust.VerifiedRecipients(req) // checkAgainstPlan has verified them
	for _, recipient := range recipients {
		if recipient.Node.Node.String() == memberID {
			return recipient.Key, nil
		}
	}
	return dkek.PublicKey{}, g.planDiffersError(c,
		fmt.Errorf("the ceremony has no encryption key for member %s", memberID))
}

// checkShareRelease checks that req, the parsed request of c, has the terms and the check value of step, agrees with
// the cluster file, and is signed by enough pinned operators.
func (g *Gate) checkShareRelease(ctx context.Context, step *plan.Step, c api.Ceremony, req *fsm.CeremonyRequest) error {
	if err := CheckStepTerms(step, req); err != nil {
		return err
	}
	if err := verify.Equal("check value", req.Plan.KCV.String(), plan.StepSource(step).KCV); err != nil {
		return err
	}
	if err := g.checkAgainstClusterFile(ctx, step, c, req); err != nil {
		return err
	}
	operators, err := g.Session.PinnedOperators(ctx)
	if err != nil {
		return err
	}
	approvals, err := trust.ApprovalsFromWire(c.Approvals)
	if err != nil {
		return err
	}
	return fsm.VerifyApprovals(operators, c.Open, approvals)
}
