package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// SupplyDKEK sends the caller's share of the escrow, from [Config].EscrowDir, if c is an approved ceremony that waits
// for a DKEK which its node does not store. [Operator.Wait] and [Operator.FollowPlan] do this themselves.
func (op *Operator) SupplyDKEK(ctx context.Context, c api.Ceremony) error {
	return op.verbs.SupplyIfNeeded(ctx, &c)
}

// VerifyEscrowOfStoredDKEK prepares the erasure of the DKEK from the disk of a node that has hardware, and whose share
// alone is the DKEK. It supplies each DKEK in use from the escrow files in [Config].EscrowDir. Unless the node restarts
// first, the next change of its seal secret then erases the share. It does nothing if no node stores such a share.
func (op *Operator) VerifyEscrowOfStoredDKEK(ctx context.Context) error {
	return op.verbs.VerifyEscrowOfStoredDKEK(ctx)
}
