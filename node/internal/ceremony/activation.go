package ceremony

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// succeedIfHoldersAvailable ends a create, a reshare or the drill of a staged sharing with success. That may
// bring the sharing into force, and every holder then erases its share of the former one. A
// holder may have been lost since its report, so the ceremony waits until enough holders
// answer.
func (r *runner) succeedIfHoldersAvailable(ctx context.Context, view *fsm.View, next *fsm.SharingRow, detail string) error {
	if missing := r.manager.holdersBlockingActivation(ctx, view, next); len(missing) > 0 {
		r.setActivity("waiting for " + strings.Join(missing, ", ") + " to answer with its new share: without it fewer nodes could be lost than before")
		return nil
	}
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, detail)
}

// holdersBlockingActivation names the holders that do not answer with their share of the next sharing, and so
// keep it from coming into force. It names none if at least as many holders can still be lost
// with the next sharing as with the one in force.
func (c *Manager) holdersBlockingActivation(ctx context.Context, view *fsm.View, next *fsm.SharingRow) []string {
	able := c.queryAvailableHolders(ctx, next)
	if len(able) == len(next.Plan.Holders) {
		return nil
	}
	if present, ok := view.ProvenSharing(); ok {
		spare := len(able) - next.Plan.Threshold
		if spare >= 0 && spare >= len(c.queryAvailableHolders(ctx, present))-present.Plan.Threshold {
			return nil
		}
	}
	return c.holderNamesExcept(view, next, able)
}

// holderNamesExcept names the holders of a sharing that are not in able.
func (c *Manager) holderNamesExcept(view *fsm.View, s *fsm.SharingRow, able []dkek.Holder) []string {
	var names []string
	for _, h := range s.Plan.Holders {
		if !slices.Contains(able, h) {
			names = append(names, c.memberNameOrID(view, h.Node))
		}
	}
	slices.Sort(names)
	return names
}

// checkAllHoldersAvailable refuses the drill of a staged sharing if one of its holders cannot give its
// share: the drill must prove all shares.
func (c *Manager) checkAllHoldersAvailable(ctx context.Context, view *fsm.View, staged *fsm.SharingRow) error {
	missing := c.holderNamesExcept(view, staged, c.queryAvailableHolders(ctx, staged))
	if len(missing) == 0 {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"a drill of epoch %d needs the shares of all its holders, and these cannot give theirs: %s: "+
			"bring them back, or reshare among others (nodectl dkek reshare). To prove the shares in force: nodectl dkek drill --in-force",
		staged.Plan.Epoch, strings.Join(missing, ", "))}
}
