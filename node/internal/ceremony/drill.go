package ceremony

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A drill is a ceremony that tests the shares of the DKEK and a sample of the wrapped keys in a
// scratch device. This file has the helpers for opening and withdrawing one. The exported helpers
// serve package drill, which schedules drills. [runner.runDrill] carries a drill out.

// CheckEnoughShares queries the holders of the current sharing, and returns an error if fewer than
// its threshold respond and can read their shares. It also returns an error if there is no DKEK yet.
func (m *Manager) CheckEnoughShares(ctx context.Context, view *fsm.View) error {
	current, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	if err := m.checkSharesAvailable(ctx, current); err != nil {
		return fmt.Errorf("node: %s", err.Message)
	}
	return nil
}

// CloseAsFailed closes a ceremony with the outcome "failed" and the given explanation. The
// replicated state accepts this only from certain nodes, such as the one that opened the ceremony:
// see [fsm.Ceremony.MayGiveUp].
func (m *Manager) CloseAsFailed(ctx context.Context, id fsm.CeremonyID, detail string) error {
	return m.ensureRunner(id).closeCeremony(ctx, fsm.OutcomeFailed, detail)
}

// checkNoUnapprovedDrill returns an error if a drill at the target node is already waiting for
// approvals. A zero target means this node.
//
// The replicated state would reject a second drill too, but its error only advises waiting for the first.
// Waiting does not help if nobody approves the first drill, so this error lists the alternatives.
func (m *Manager) checkNoUnapprovedDrill(view *fsm.View, target dkek.NodeID) error {
	target = cmp.Or(target, m.node.ID())
	for row := range view.OpenCeremonies() {
		isUnapprovedDrill := row.Kind == fsm.CeremonyDrill && row.Approved == 0
		if isUnapprovedDrill && slices.Contains(row.Recipients, target) { // a drill runs at its only recipient
			return cause.DrillAlreadyOpen.Wrap(local.WrongState(
				"a drill at %s is already waiting for approvals in ceremony %v", m.memberNameOrID(view, target), row.ID),
				row.ID)
		}
	}
	return nil
}
