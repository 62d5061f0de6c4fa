package gate

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// RecipientKey returns the public key to which an approver encrypts their share of the DKEK, in order to send it to a
// member during the ceremony c. The member has signed that key with the node key that the plan lists for it.
//
// The member deals the share on to whichever holders c names, and other operators may have approved c without this
// approver. RecipientKey therefore first checks that c matches step. If not, the error wraps [ErrPlanDiffers].
func (g *Gate) RecipientKey(c api.Ceremony, step *plan.Step, memberID string) (dkek.PublicKey, error) {
	_, req, err := g.checkAgainstPlan(c, step)
	if err != nil {
		return dkek.PublicKey{}, err
	}
	if err := CheckStepTerms(step, req); err != nil {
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
