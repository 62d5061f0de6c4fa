package gate

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// RecipientKey returns the key to which a share for a member is encrypted in the ceremony c. The key is signed with
// the node key that the plan has for that member. The error wraps [ErrPlanDiffers] if c does not match step: other
// operators may have approved c, and the member would deal the share to whichever holders c names.
func (g *Gate) RecipientKey(c api.Ceremony, step *plan.Step, memberID string) (none dkek.PublicKey, _ error) {
	_, req, err := g.checkAgainstPlan(c, step)
	if err != nil {
		return none, err
	}
	if err := CheckStepTerms(step, req); err != nil {
		return none, g.planDiffersError(c, err)
	}
	recipients, _ := trust.VerifiedRecipients(req) // checkAgainstPlan has verified them
	for _, recipient := range recipients {
		if recipient.Node.Node.String() == memberID {
			return recipient.Key, nil
		}
	}
	return none, g.planDiffersError(c, fmt.Errorf("it has no key for member %s", memberID))
}
