package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
)

// SupplyDKEK sends the caller's share of the escrow, from [Config].EscrowDir, if c is an approved ceremony that waits
// for a DKEK which its node does not store. [Operator.Wait] and [Operator.FollowPlan] do this themselves.
func (op *Operator) SupplyDKEK(ctx context.Context, c api.Ceremony) error {
	return op.verbs.SupplyIfNeeded(ctx, &c)
}

// CheckCanSupplyDKEK returns an error if the caller's own plan p needs a DKEK that a sole node with hardware does not
// store, the caller is the only person in its escrow, and their escrow file or key is missing. It sends no share.
// [Operator.FollowPlan] makes the same check before it opens a ceremony.
func (op *Operator) CheckCanSupplyDKEK(ctx context.Context, p *Plan, options PlanOptions) error {
	return op.engine.CheckCanSupplyDKEK(ctx, p.internal(), engine.Options(options))
}

// VerifyEscrowOfStoredDKEK prepares the erasure of the DKEK from the disk of a node that has hardware, and whose share
// alone is the DKEK. It supplies each DKEK in use from the escrow files in [Config].EscrowDir. Unless the node restarts
// first, the next change of its seal secret then erases the share. It does nothing if no node stores such a share.
func (op *Operator) VerifyEscrowOfStoredDKEK(ctx context.Context) error {
	return op.verbs.VerifyEscrowOfStoredDKEK(ctx)
}
