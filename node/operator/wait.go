package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// Wait follows a ceremony to its end, and also the reshare that it may name as its successor. Then it gives the nodes a
// few seconds to report the result. Any end other than success is an error. It gives up if no node answers for a
// minute; the ceremony then goes on.
func (op *Operator) Wait(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return op.verbs.Wait(ctx, c)
}

// WaitFor follows a ceremony until it has a state, such as [api.CeremonyApproved], or ends. Unlike [Operator.Wait],
// it waits for no successor and no reports.
func (op *Operator) WaitFor(ctx context.Context, c api.Ceremony, state string) (api.Ceremony, error) {
	return op.verbs.WaitFor(ctx, c, state)
}
