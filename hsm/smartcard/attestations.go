package smartcard

import (
	"bytes"
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// Attestations returns file 2F02, and file CExx of each key that has one, by their identifiers in hexadecimal. For a key
// that this card made, that is the card's signed answer. It needs no login. If the card refuses some files,
// the others are returned together with the error.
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
		} else if isContext(err) || isCause(err, hsm.ErrGone) {
			return files, err
		} else if !isNoFile(err) {
			readErr = err
		}
	}
	return files, readErr
}
