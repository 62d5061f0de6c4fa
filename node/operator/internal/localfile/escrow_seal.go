package localfile

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
)

// SealPartial encrypts the file's part of the DKEK to a node's recipient key for the ceremony whose request has the
// given hash. with names all people who take part. The caller must have verified the key and the request.
func (e EscrowFile) SealPartial(
	ctx context.Context, with []string, to dkek.PublicKey, requestHash dkek.Hash,
) ([]byte, error) {
	file, share, err := e.open(ctx)
	if err != nil {
		return nil, err
	}
	defer share.Wipe()
	partial, err := file.ComputePartial(share, with)
	if err != nil {
		return nil, err
	}
	defer partial.Wipe()
	return to.SealImport(requestHash, partial)
}
