package ceremony

import (
	"context"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// auditFileFetch records who receives an escrow file or a share file, and returns the file once every required audit sink
// has the record. The replicated record of a release names only nodes, and is not repeated for a second request.
func (c *Manager) auditFileFetch(
	ctx context.Context, caller local.Caller, action, owner string, id fsm.CeremonyID, file []byte,
) ([]byte, error) {
	if err := c.node.AuditErr(); err != nil {
		return nil, err
	}
	if c.node.IsAuditing() {
		fetch := &local.FetchedFile{Action: action, Owner: owner, Ceremony: id, SHA256: sha256.Sum256(file)}
		if err := c.node.RecordOperations(ctx, local.AuditedOperation{Caller: caller, FetchedFile: fetch}); err != nil {
			return nil, err
		}
	}
	c.node.Logger().Info("ceremony: file fetched", "action", action, "ceremony", id, "owner", owner,
		"caller", caller.Kind.String(), "name", caller.Name, "fingerprint", caller.Fingerprint)
	return file, nil
}
