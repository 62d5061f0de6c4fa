package smartcard

import (
	"bytes"
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// Attestations returns the card's certificate file (2F02) and the public key file (CExx) of each key that has one,
// indexed by file identifier in hexadecimal. If this card generated the key, the key's file normally contains the
// card's signed response. No login is required. If the card refuses to read some files, Attestations returns the
// others together with an error.
func (d *Device) Attestations(ctx context.Context) (map[string][]byte, error) {
	const op = "read attestations"
	done, err := d.begin(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	all, err := d.enumerate(ctx, op)
	if err != nil {
		return nil, err
	}
	var ids []int
	var readErr error
	files := map[string][]byte{fmt.Sprintf("%04X", fileIdentity): bytes.Clone(d.certificate)}
	for _, slot := range all.keys {
		if id := fileID(prefixPublic, slot); all.files[id] {
			ids = append(ids, id)
		}
	}
	for _, id := range ids {
		content, err := d.readFile(ctx, op, id)
		if err == nil {
			files[fmt.Sprintf("%04X", id)] = content
		} else if isContextError(err) || isCause(err, hsm.ErrGone) {
			return files, err
		} else if !isNoFile(err) {
			readErr = err
		}
	}
	return files, readErr
}
