package operator

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
)

// OperatorRemoval specifies the operators who leave, and what else is to change with them.
type OperatorRemoval struct {
	// Operators lists the names or fingerprints of the leavers. It must not include the caller.
	Operators []string
	// Successor, if not nil, becomes an operator.
	Successor *api.OperatorKey
	// Approvals is the new number of operators who must approve. Zero leaves it unchanged.
	Approvals int
	// Stolen declares that a leaver's key is stolen or lost. The removal then precedes the changes of rules, and may
	// leave a rule with too few approvers.
	Stolen bool
	// Rules rewrites the approval rules that name a leaver or one of Clients. Successor takes the leaver's place.
	// Each rule's own approvers must approve the plan too.
	Rules bool
	// Clients lists the names or fingerprints of the clients to remove.
	Clients []string

	// Rekey replaces the DKEK. The fields below configure the rekey, as in [Replacement].
	Rekey           bool
	Hosts           api.RekeyHosts
	Escrow          []api.EscrowPerson
	EscrowThreshold int
	AcceptOutage    bool
	NotLost         []string

	Reason string
	// Expires is how long the plan is valid. Zero means one day.
	Expires time.Duration
}

// PlanOperatorRemoval plans the removal of operators. The plan's review lists what they still hold afterwards.
//
// The rekey comes last. If it is blocked, the result is a plan without it, and a warning states why. A repeated call
// returns the caller's plan if that can be resumed, and otherwise a plan for the remaining work, such as that rekey.
func (op *Operator) PlanOperatorRemoval(ctx context.Context, q OperatorRemoval) (*Plan, error) {
	return publicPlan(op.drafter.PlanOperatorRemoval(ctx, draft.OperatorRemoval(q)))
}
