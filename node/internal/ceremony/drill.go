package ceremony

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// CheckEnoughShares returns an error if too few holders can give their share of the sharing in force now.
func (c *Manager) CheckEnoughShares(ctx context.Context, view *fsm.View) error {
	proven, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	if refused := c.checkSharesAvailable(ctx, proven); refused != nil {
		return fmt.Errorf("node: %s", refused.Message)
	}
	return nil
}

// CloseAsFailed ends a ceremony that this node has opened, as failed.
func (c *Manager) CloseAsFailed(ctx context.Context, id fsm.CeremonyID, detail string) error {
	return c.ensureRunner(id).closeCeremony(ctx, fsm.OutcomeFailed, detail)
}

// checkNoUnapprovedDrill refuses a drill at a node where another one waits for approvals, and says how to go
// on. The state would refuse it too, but only advises to wait. at is zero for this node.
func (c *Manager) checkNoUnapprovedDrill(view *fsm.View, at dkek.NodeID) error {
	at = cmp.Or(at, c.node.ID())
	for row := range view.OpenCeremonies() {
		if row.Kind == fsm.CeremonyDrill && row.Approved == 0 && slices.Contains(row.Recipients, at) {
			return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
				"a drill at %s waits for approvals already: approve that one (nodectl ceremony approve %v), "+
					"end it (nodectl ceremony deny %[2]v), or drill at another node (--node)", c.memberNameOrID(view, at), row.ID)}
		}
	}
	return nil
}
