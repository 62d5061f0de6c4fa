package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// Govern opens the ceremony that changes the operators, the number of approvals or the policy, and approves it.
// Remove takes names too. A Number of 0 is the pinned set. With IfChanged, operators to add may be there already,
// and a request that changes nothing returns [ErrUnchanged].
//
// A Policy replaces every setting but a nil DualControl, so start from the client's PolicyShow. Without one, the
// policy is as a node reports it. Nothing verifies that, so an event shows the whole policy that is signed.
func (op *Operator) Govern(ctx context.Context, q api.GovernRequest) (api.Ceremony, error) {
	return op.verbs.Govern(ctx, q)
}

// GuardedRequest is a request for which dual control may demand approvals.
type GuardedRequest interface {
	api.ClientAddRequest | api.ClientSetRequest | api.ClientLimitRequest | api.ClientUnlimitRequest |
		api.TokenCreateRequest | api.KeyDeleteRequest | api.MemberRemoveRequest | api.WipeRequest | api.AsideRequest
}

// SendGuarded sends a request with the client's method for it. If dual control demands approvals, it signs the
// caller's own, provided that the ceremony permits this request and nothing more:
//
//	ack, err := operator.SendGuarded(ctx, op, op.Client().ClientAdd, request)
//
// While other approvals are missing it waits, if [client.Approval] says so. Otherwise it fails with an [api.Error]
// whose Pending names the ceremony: repeat the call once that is approved.
func SendGuarded[R GuardedRequest, A any](
	ctx context.Context, op *Operator, send func(context.Context, R) (A, error), request R,
) (A, error) {
	return verbs.SendGuarded(ctx, op.verbs, send, request)
}
