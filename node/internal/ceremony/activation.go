package ceremony

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// This file decides whether it is safe to activate a new sharing, that is, to make it the current one.
//
// A new sharing is staged once every holder has stored its share. The success of the create or
// reshare that dealt it, or of a later drill, can then activate it. Except in a rekey, the holders
// then erase the shares that it replaces. A holder may have failed since it stored its share, so the
// holders are queried once more just before the ceremony is closed. A holder is available if it
// responds and can read its share.

// succeedIfHoldersAvailable closes the ceremony as a success, with the given detail, if enough
// holders of the staged sharing are available. Otherwise it returns nil and leaves the ceremony
// open, so that the next step checks again.
func (r *runner) succeedIfHoldersAvailable(
	ctx context.Context, view *fsm.View, staged *fsm.SharingRow, detail string,
) error {
	if blocking := r.manager.holdersBlockingActivation(ctx, view, staged); len(blocking) > 0 {
		r.setActivity("waiting for " + strings.Join(blocking, ", ") +
			" to answer with its new share: without it fewer nodes could be lost than before")
		return nil
	}
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, detail)
}

// holdersBlockingActivation returns nil if the staged sharing may be activated, and otherwise the
// names of its unavailable holders.
//
// Activation is allowed if all holders are available. If the cluster already has a current sharing, a
// threshold of them is enough, provided that the cluster could then survive the loss of at least as many
// further holders as it can now.
func (m *Manager) holdersBlockingActivation(ctx context.Context, view *fsm.View, staged *fsm.SharingRow) []string {
	available := m.queryAvailableHolders(ctx, staged)
	if len(available) == len(staged.Plan.Holders) {
		return nil
	}

	// The margin of a sharing is the number of available holders beyond its threshold.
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
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"a drill of epoch %d needs the shares of all its holders, and these cannot give theirs: %s: "+
			"bring them back, or reshare among others (nodectl dkek reshare). "+
			"To prove the shares in force: nodectl dkek drill --in-force",
		staged.Plan.Epoch, strings.Join(unavailable, ", "))}
}
