package smartcard

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// Attestations returns the files that show which keys this card generated: the card's certificate (file 2F02) and the
// public key file of each key that has one (CExx, where xx is the slot). The map is indexed by file identifier in
// hexadecimal. If this card generated a key, the key's file normally contains a statement signed by the card.
//
// No login is required. If the card refuses to read some files, Attestations returns the others together with an error.
func (d *Device) Attestations(ctx context.Context) (map[string][]byte, error) {
	const op = "read attestations"
	done, err := d.begin(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	listed, err := d.enumerate(ctx, op)
	if err != nil {
		return nil, err
	}
	var readErr error
	files := map[string][]byte{fmt.Sprintf("%04X", fileIdentity): bytes.Clone(d.certificate)}
	for _, slot := range listed.keys {
		id := fileID(prefixPublic, slot)
		if !listed.files[id] {
			continue
		}
		content, err := d.readFile(ctx, op, id)
		switch {
		case err == nil:
			files[fmt.Sprintf("%04X", id)] = content
		case isContextError(err) || errors.Is(err, hsm.ErrGone):
			return files, err
		case !isNoFile(err):
			readErr = err
		}
	}
	return files, readErr
}
