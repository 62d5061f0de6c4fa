package orders

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// AwaitPermit requests the permit that an order needs under dual control, that is, a ceremony in which
// enough operators approve it. It runs on the member that the operator called. It returns nil for an
// invalid order, because only [Executor.Execute] decides whether an order is executed.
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

// now returns the later of the log time and the local time, in Unix milliseconds. An order that has
// expired in log time thus remains expired if the clock is set back.
func (o *Executor) now() int64 { return max(o.Node.View().Time(), o.Node.Now().UnixMilli()) }

// consumePermit enforces dual control. It verifies the permit's approvals against the pinned operators,
// and marks the permit as used both in the log and on disk. It does nothing if the order needs no permit
// (permit is nil), or if dual control is off according to both the pinned setting and view.
func (o *Executor) consumePermit(ctx context.Context, view *fsm.View, permit *fsm.Permit) error {
	if permit == nil || !o.Pins.DualControl() && !view.DualControl() {
		return nil
	}
	row := view.Permitting(permit, o.now())
	if row == nil {
		return &fsm.Error{
			Code:    fsm.Unapproved,
			Message: fmt.Sprintf("dual control: no approved ceremony permits this operator to %s: ask again", permit),
		}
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
	// Unlike an order, a permit is still valid at its expiry time, so retain it one millisecond longer.
	return o.recordUsed(usedOrder{fsm.RequestID(request.Ceremony), request.Expires + 1})
}
