package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/orders"
)

// resolveQuarantine carries out an operator's decision about quarantined objects. These are objects in a
// member's device that are unknown to the cluster, and that it otherwise leaves untouched.
func resolveQuarantine(ctx context.Context, r *request, q *api.AsideRequest) (api.Ack, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Ack{}, err
	}
	m, err := findMember(r.view, q.Node)
	if err != nil {
		return api.Ack{}, err
	}
	return sendDeviceOrder(ctx, r, m.ID, q.OperatorWord, false /* acceptLoss */)
}

// sendDeviceOrder has member id execute an order, which is an operator's signed instruction to change
// that member's device. If dual control requires approvals for the order, it requests them first.
func sendDeviceOrder(
	ctx context.Context, r *request, id dkek.NodeID, order api.OperatorWord, acceptLoss bool,
) (api.Ack, error) {
	operator, err := parseFingerprint(order.Operator)
	if err != nil || len(order.Statement) == 0 {
		return api.Ack{}, &api.Error{
			Code:    api.CodeBadRequest,
			Message: "changing a device requires an order that an operator has signed",
			Hint:    hints.For(cause.OrderUnsigned),
		}
	}
	q := orders.Request{Statement: order.Statement, AcceptLoss: acceptLoss,
		By: fsm.Approval{Operator: operator, Signature: order.Signature}}
	if err := r.server.orders.AwaitPermit(ctx, q); err != nil {
		return api.Ack{}, err
	}
	return callOnMember(ctx, r, id, orders.Method, q, r.server.orders.Execute)
}
