package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// CreateDKEK opens the ceremony that generates the DKEK, shares it among all members and provisions their devices,
// and approves it.
func (op *Operator) CreateDKEK(ctx context.Context, q api.CreateDKEKRequest) (api.Ceremony, error) {
	return op.verbs.CreateDKEK(ctx, q)
}

// ImportDKEK opens the ceremony that imports a DKEK from share files, and approves it. The files are entered
// afterwards, at the members that At names.
func (op *Operator) ImportDKEK(ctx context.Context, q api.ImportDKEKRequest) (api.Ceremony, error) {
	return op.verbs.ImportDKEK(ctx, q)
}

// Reshare opens the ceremony that deals new shares of the same DKEK, and approves it.
// To retire the former DKEK, run a [Retire].
func (op *Operator) Reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	return op.verbs.Reshare(ctx, q)
}

// Drill opens the ceremony that verifies the shares and a sample of the wrapped keys on a scratch device, and
// approves it.
func (op *Operator) Drill(ctx context.Context, q api.DrillRequest) (api.Ceremony, error) {
	return op.verbs.Drill(ctx, q)
}

// Escrow opens the ceremony that deals shares of the DKEK to people, and approves it. Their files are written
// afterwards, at the nodes: see [Operator.WriteEscrowFiles].
func (op *Operator) Escrow(ctx context.Context, q api.EscrowRequest) (api.Ceremony, error) {
	return op.verbs.Escrow(ctx, q)
}

// ExportDKEK opens the ceremony that exports the DKEK as share files, and approves it. Each holder writes its file
// afterwards: see [Operator.WriteShareFile].
func (op *Operator) ExportDKEK(ctx context.Context, q api.ExportDKEKRequest) (api.Ceremony, error) {
	return op.verbs.ExportDKEK(ctx, q)
}
