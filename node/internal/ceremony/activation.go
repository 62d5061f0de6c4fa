package ceremony

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// succeed ends a create, a reshare or the drill of a staged sharing with success. That may
// bring the sharing into force, and every holder then erases its share of the former one. A
// holder may have been lost since its report, so the ceremony waits until enough holders
// answer.
func (r *runner) succeed(ctx context.Context, view *fsm.View, next *fsm.SharingRow, detail string) error {
	if missing := r.all.missing(ctx, view, next); len(missing) > 0 {
		r.say("waiting for " + strings.Join(missing, ", ") + " to answer with its new share: without it fewer nodes could be lost than before")
		return nil
	}
	return r.close(ctx, fsm.OutcomeSuccess, detail)
}

// missing names the holders that do not answer with their share of the next sharing, and so
// keep it from coming into force. It names none if at least as many holders can still be lost
// with the next sharing as with the one in force.
func (c *Ceremonies) missing(ctx context.Context, view *fsm.View, next *fsm.SharingRow) []string {
	able := c.healthy(ctx, next)
	if len(able) == len(next.Plan.Holders) {
		return nil
	}
	if present, ok := view.ProvenSharing(); ok {
		spare := len(able) - next.Plan.Threshold
		if spare >= 0 && spare >= len(c.healthy(ctx, present))-present.Plan.Threshold {
			return nil
		}
	}
	return c.without(view, next, able)
}

// without names the holders of a sharing that are not in able.
func (c *Ceremonies) without(view *fsm.View, s *fsm.SharingRow, able []dkek.Holder) []string {
	var names []string
	for _, h := range s.Plan.Holders {
		if !slices.Contains(able, h) {
			names = append(names, c.nameOf(view, h.Node))
		}
	}
	slices.Sort(names)
	return names
}

// allHoldersOf refuses the drill of a staged sharing if one of its holders cannot give its
// share: the drill must prove all shares.
func (c *Ceremonies) allHoldersOf(ctx context.Context, view *fsm.View, staged *fsm.SharingRow) error {
	missing := c.without(view, staged, c.healthy(ctx, staged))
	if len(missing) == 0 {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"a drill of epoch %d needs the shares of all its holders, and these cannot give theirs: %s: "+
			"bring them back, or reshare among others (nodectl dkek reshare). To prove the shares in force: nodectl dkek drill --in-force",
		staged.Plan.Epoch, strings.Join(missing, ", "))}
}
