package ceremony

import (
	"context"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// auditFileFetch records that caller is fetching a file that contains a share of the DKEK. It returns the
// file unchanged once every required audit sink (a destination for audit records) has the record.
// Otherwise it returns an error and no file, so that a file cannot be handed out unaudited by mistake.
//
// action is "escrow.fetch" for a person's escrow file, or "share.fetch" for a share file of an
// export. owner is the name of the person or node whose share the file contains.
//
// The release of the share is already recorded in the replicated state. That record is not enough,
// because it names only nodes, and is not repeated if the file is fetched a second time.
func (m *Manager) auditFileFetch(
	ctx context.Context, caller local.Caller, action, owner string, id fsm.CeremonyID, file []byte,
) ([]byte, error) {
	// Refuse at once if a required sink is failing or missing.
	if err := m.node.AuditErr(); err != nil {
		return nil, err
	}
	if m.node.IsAuditing() {
		fetch := &local.FetchedFile{Action: action, Owner: owner, Ceremony: id, SHA256: sha256.Sum256(file)}
		if err := m.node.RecordOperations(ctx, local.AuditedOperation{Caller: caller, FetchedFile: fetch}); err != nil {
			return nil, err
		}
	}
	m.node.Logger().Info("ceremony: share file fetched", "action", action, "ceremony", id, "owner", owner,
		"caller", caller.Kind.String(), "name", caller.Name, "fingerprint", caller.Fingerprint)
	return file, nil
}
