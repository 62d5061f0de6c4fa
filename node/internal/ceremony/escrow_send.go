package ceremony

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// EnterSealedShare is like [Manager.EnterShares] for one share that an operator has sent over the network. The share
// is encrypted to this node's recipient key for the ceremony, so neither a proxy nor a TLS buffer holds it.
//
// Only the import of a rebuild accepts such a share. The sender need not have access to the node's machine, and must
// not be able to choose the DKEK: the approved check value, and then the backup's keys, expose a false share.
func (m *Manager) EnterSealedShare(ctx context.Context, sealed []byte) (none fsm.CeremonyID, _ error) {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return none, err
	}
	socketOnlyErr := &fsm.Error{Code: fsm.NotAllowed,
		Message: "except in the import of a rebuild, shares must be entered at the node's socket"}
	if !view.Rebuilding() {
		return none, socketOnlyErr
	}
	row, req, err := m.findShareFileCeremony(view)
	if err != nil {
		return none, err
	}
	if req.Kind != fsm.CeremonyCreate || req.Plan.KCV == (dkek.KCV{}) {
		return none, socketOnlyErr
	}
	key := m.recipientKeyFor(row.ID)
	if key == nil {
		return none, &fsm.Error{Code: fsm.WrongState, Message: "the node has restarted since the import was opened"}
	}
	share, err := key.OpenImport(fsm.HashCeremonyRequest(row.Open), sealed)
	if err != nil {
		return none, local.BadRequest("the share is not encrypted to %s for ceremony %v", m.node.Name(), row.ID)
	}
	defer share.Wipe()
	return m.EnterShares(ctx, []*dkek.Secret{share})
}
