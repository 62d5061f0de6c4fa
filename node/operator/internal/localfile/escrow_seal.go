package localfile

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
)

// SealPartial computes the file's partial (its contribution to the DKEK) and encrypts it to a node's recipient key,
// bound to the ceremony request with the given hash. participants names everyone who contributes a partial. The caller
// must have verified the key and the request.
func (e EscrowFile) SealPartial(
	ctx context.Context, participants []string, recipientKey dkek.PublicKey, requestHash dkek.Hash,
) ([]byte, error) {
	file, share, err := e.open(ctx)
	if err != nil {
		return nil, err
	}
	defer share.Wipe()
	partial, err := file.ComputePartial(share, participants)
	if err != nil {
		return nil, err
	}
	defer partial.Wipe()
	return recipientKey.SealImport(requestHash, partial)
}
