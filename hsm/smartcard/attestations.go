package smartcard

import (
	"context"
	"fmt"
)

// Attestations returns file 2F02, and file CExx of each key that has one, by their identifiers in hexadecimal. For a key
// that this card made, that is the card's signed answer. It needs no login.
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
	ids, files := []int{fileIdentity}, map[string][]byte{}
	for _, slot := range all.keys {
		if id := fileOf(prefixPublic, slot); all.files[id] {
			ids = append(ids, id)
		}
	}
	for _, id := range ids {
		content, err := d.readFile(ctx, op, id)
		if err == nil {
			files[fmt.Sprintf("%04X", id)] = content
		} else if !isNoFile(err) {
			return nil, err
		}
	}
	return files, nil
}
