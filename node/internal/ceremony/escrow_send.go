package ceremony

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// EnterSealedShare decrypts a share of the DKEK that an operator has sent over the network, and passes it to
// [Manager.EnterShares]. It returns the ID of the open ceremony that reads the DKEK from files.
//
// The share is encrypted to this node's recipient key, so neither a proxy nor a TLS buffer holds the plaintext.
// The node generated that key for the ceremony, and has it only in memory.
//
// Shares are normally entered at the node's local socket, which requires access to its machine. A remote sender
// must not be able to choose the DKEK, so this method works only for a reshare.
// There, a false share is detected: the DKEK must have the check value that the operators approved, and must unwrap
// the existing keys.
func (m *Manager) EnterSealedShare(ctx context.Context, sealed []byte) (fsm.CeremonyID, error) {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	row, req, err := m.findShareFileCeremony(view)
	if err != nil || !acceptsSentShares(req) {
		return fsm.CeremonyID{}, &fsm.Error{Code: fsm.NotAllowed, Message: "shares must be entered at the node's " +
			"socket; only a reshare from files accepts them over the network"}
	}

	recipientKey := m.recipientKeyFor(row.ID)
	if recipientKey == nil {
		return fsm.CeremonyID{}, &fsm.Error{Code: fsm.WrongState,
			Message: "cannot decrypt the share: the node has restarted since the ceremony was opened, " +
				"so the ceremony must be opened again"}
	}
	requestHash := fsm.HashCeremonyRequest(row.Open) // binds the encryption to this ceremony
	share, err := recipientKey.OpenImport(requestHash, sealed)
	if err != nil {
		return fsm.CeremonyID{}, local.BadRequest(
			"the share is not encrypted to %s for ceremony %v: "+
				"it may be meant for another node or an earlier ceremony, so repeat the command that sent it",
			m.node.Name(), row.ID)
	}
	defer share.Wipe()
	return m.EnterShares(ctx, []*dkek.Secret{share})
}

// acceptsSentShares reports whether the shares for req, a ceremony that reads files, may arrive over the network.
func acceptsSentShares(req *fsm.CeremonyRequest) bool {
	return req.Kind == fsm.CeremonyReshare && req.Plan.KCV != (dkek.KCV{})
}
