package orders

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// AwaitPermit asks for the approvals that dual control demands for an order, at the member that the operator has
// called. Whether the order is carried out is decided by [Executor.Execute] alone.
func (o *Executor) AwaitPermit(ctx context.Context, q Request) error {
	view := o.Node.View()
	o.Pins.Sync(view)
	s, err := fsm.VerifyDeviceStatement(o.Pins.Current(), q.Statement, q.By)
	if err != nil || !view.DualControl() || s.Permit(q.By.Operator) == nil {
		return nil
	}
	permit := s.Permit(q.By.Operator)
	return o.Keys.AwaitPermit(ctx, func(view *fsm.View) *fsm.Permit {
		if !view.DualControl() || view.Permitting(permit, o.now()) != nil {
			return nil
		}
		return permit
	})
}

func (o *Executor) now() int64 { return max(o.Node.View().Time(), o.Node.Now().UnixMilli()) }

// consumePermit returns nil if dual control does not stand against an order. This node has then checked the
// approvals against its own pins, and has recorded their use in the log and on its disk.
func (o *Executor) consumePermit(ctx context.Context, view *fsm.View, permit *fsm.Permit) error {
	if permit == nil || !o.Pins.DualControl() && !view.DualControl() {
		return nil
	}
	row := view.Permitting(permit, o.now())
	if row == nil {
		return &fsm.Error{Code: fsm.Unapproved, Message: fmt.Sprintf("dual control: no approved ceremony permits this operator to %s: ask again", permit)}
	}
	request, err := o.Pins.VerifyPermit(view, row)
	if err != nil {
		return err
	}
	if o.now() > request.Expires {
		return o.Node.ExpiredError(view, "ceremony "+request.Ceremony.String(), request.Expires)
	}
	proposeCtx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	if _, err := o.Node.ProposeAsSelf(proposeCtx, &fsm.PermitUsed{Ceremony: row.ID}); err != nil {
		return err
	}
	return o.recordUsed(usedOrder{fsm.RequestID(request.Ceremony), request.Expires + 1})
}
