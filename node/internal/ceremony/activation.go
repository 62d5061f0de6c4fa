package ceremony

import (
	"context"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file decides whether it is safe to activate a new sharing, that is, to make it the current one.
//
// A new sharing is staged once every holder has stored its share. It is activated when the create or
// reshare that dealt it, or a later drill, is closed as a success. Except in a rekey, the holders then
// erase their old shares.
//
// A holder may have failed since it stored its new share. The cluster would then exchange its old shares
// for a sharing that already has one missing. The holders are therefore queried once more just before the
// ceremony is closed. A holder is available if it responds and can read its share.

// succeedIfHoldersAvailable closes the ceremony as a success, with the given detail, if enough
// holders of the staged sharing are available. Otherwise it returns nil and leaves the ceremony
// open. The runner (the goroutine that performs this node's steps in the ceremony) then checks again
// in its next step.
func (r *runner) succeedIfHoldersAvailable(
	ctx context.Context, view *fsm.View, staged *fsm.SharingRow, detail string,
) error {
	if blocking := r.manager.holdersBlockingActivation(ctx, view, staged); len(blocking) > 0 {
		r.setActivity("waiting for " + strings.Join(blocking, ", ") +
			" to confirm the new DKEK shares; continuing now would reduce fault tolerance")
		return nil
	}
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, detail)
}

// holdersBlockingActivation returns nil if the staged sharing may be activated, and otherwise the
// names of its unavailable holders.
//
// Activation is allowed if all holders are available. It is also allowed with only a threshold of them, if
// there is a current sharing and the staged one has at least the same margin. The margin of a sharing is
// the number of available holders beyond its threshold, that is, how many more it could lose.
func (m *Manager) holdersBlockingActivation(ctx context.Context, view *fsm.View, staged *fsm.SharingRow) []string {
	available := m.queryAvailableHolders(ctx, staged)
	if len(available) == len(staged.Plan.Holders) {
		return nil
	}

	stagedMargin := len(available) - staged.Plan.Threshold
	if current, ok := view.ProvenSharing(); ok && stagedMargin >= 0 {
		currentMargin := len(m.queryAvailableHolders(ctx, current)) - current.Plan.Threshold
		if stagedMargin >= currentMargin {
			return nil
		}
	}
	return m.holderNamesExcept(view, staged, available)
}

// holderNamesExcept returns the sorted names of the holders of a sharing that are not in excluded.
func (m *Manager) holderNamesExcept(view *fsm.View, sharing *fsm.SharingRow, excluded []dkek.Holder) []string {
	var names []string
	for _, holder := range sharing.Plan.Holders {
		if !slices.Contains(excluded, holder) {
			names = append(names, m.memberNameOrID(view, holder.Node))
		}
	}
	slices.Sort(names)
	return names
}

// checkAllHoldersAvailable returns an error if any holder of a staged sharing is unavailable. It is
// called before a drill of that sharing is opened, because such a drill tests every holder's share.
func (m *Manager) checkAllHoldersAvailable(ctx context.Context, view *fsm.View, staged *fsm.SharingRow) error {
	unavailable := m.holderNamesExcept(view, staged, m.queryAvailableHolders(ctx, staged))
	if len(unavailable) == 0 {
		return nil
	}
	return cause.NewHoldersUnavailable.Wrap(local.WrongState(
		"a drill of the new DKEK shares (epoch %d) requires all holders, but these are unavailable: %s",
		staged.Plan.Epoch, strings.Join(unavailable, ", ")))
}
