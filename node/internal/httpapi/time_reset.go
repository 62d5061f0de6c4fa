package httpapi

import (
	"context"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// maxOperatorClockSkew is how far the agreed time may be from the clock of the operator who confirms it.
const maxOperatorClockSkew = 5 * time.Minute

// resetTime handles an operator's confirmation that the members' clocks are right. It compares them with the operator's
// clock first, because resetting the time to stale clocks would revive expired clients.
func resetTime(ctx context.Context, r *request, q *api.ResetTimeRequest) (api.Ack, error) {
	if err := r.node.RequireCommandVersion(ctx, fsm.TimeResetSince, "resetting the time"); err != nil {
		return api.Ack{}, err
	}
	r.node.PollMembers(ctx, r.node.View())
	if now := r.node.AgreedTime(); now.Sub(q.Now).Abs() > maxOperatorClockSkew {
		return api.Ack{}, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"most members' clocks read %s, but yours reads %s: correct the wrong clocks first (timedatectl)",
			now.UTC().Format(time.RFC3339), q.Now.UTC().Format(time.RFC3339))}
	}
	reset := &fsm.TimeReset{Previous: r.node.CurrentLogTime(r.node.View())}
	_, err := r.node.Propose(ctx, r.node.NewCommand(r.asCaller(), r.id, reset))
	return api.Ack{}, err
}
