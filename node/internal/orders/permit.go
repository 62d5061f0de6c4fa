package orders

// An order is a device command that one operator has signed. Under dual control, an order that wipes a device or
// deletes an object also needs a permit: a ceremony in which enough operators approve the command. The member that
// the operator called obtains the permit (AwaitPermit). The member with the device enforces it (consumePermit).

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// AwaitPermit requests the permit that an order needs, if any, and waits for its approval. It returns nil for an
// invalid order, because only [Executor.Execute] decides whether an order is executed.
func (e *Executor) AwaitPermit(ctx context.Context, req Request) error {
	view := e.Node.View()
	e.Pins.Sync(view)
	order, err := fsm.VerifyDeviceStatement(e.Pins.Current(), req.Statement, req.By)
	if err != nil || !view.DualControl() || order.Permit(req.By.Operator) == nil {
		return nil
	}
	permit := order.Permit(req.By.Operator)
	missingPermit := func(latest *fsm.View) *fsm.Permit {
		if !latest.DualControl() || latest.Permitting(permit, e.now()) != nil {
			return nil // dual control was switched off, or an approved ceremony grants the permit
		}
		return permit
	}
	return e.Keys.AwaitPermit(ctx, missingPermit)
}

// now returns the later of the log time and the local time, in Unix milliseconds. An order that has
// expired in log time thus remains expired if the clock is set back.
func (e *Executor) now() int64 { return max(e.Node.View().Time(), e.Node.Now().UnixMilli()) }

// consumePermit enforces dual control. It verifies the permit's approvals against the pinned operators,
// and marks the permit as used both in the log and on disk. permit is nil if the order needs none.
func (e *Executor) consumePermit(ctx context.Context, view *fsm.View, permit *fsm.Permit) error {
	// A malicious leader can forge view, so dual control is off only if the pinned setting agrees.
	if permit == nil || (!e.Pins.DualControl() && !view.DualControl()) {
		return nil
	}
	ceremony := view.Permitting(permit, e.now())
	if ceremony == nil {
		return &fsm.Error{
			Code: fsm.Unapproved,
			Message: fmt.Sprintf("dual control: no approved ceremony permits this operator to %s: "+
				"request approval again", permit),
		}
	}
	request, err := e.Pins.VerifyPermit(view, ceremony)
	if err != nil {
		return err
	}
	if e.now() > request.Expires {
		return e.Node.ExpiredError(view, "ceremony "+request.Ceremony.String(), request.Expires)
	}
	proposeCtx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	if _, err := e.Node.ProposeAsSelf(proposeCtx, &fsm.PermitUsed{Ceremony: ceremony.ID}); err != nil {
		return err
	}
	// recordUsed evicts an entry at its expiry time. Unlike an order, a permit is still valid at that instant, so
	// retain its entry one millisecond longer.
	return e.recordUsed(usedOrder{Request: fsm.RequestID(request.Ceremony), Expires: request.Expires + 1})
}
