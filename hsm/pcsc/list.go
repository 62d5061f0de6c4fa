//go:build pkcs11

package pcsc

import (
	"context"
	"errors"
)

// List returns all readers and identifies their cards, allowing ten seconds for each card. A card that a
// program is using is not disturbed: its Reader.Err wraps hsm.ErrInUse, and its serial is known only if
// that program is part of keycustodian. The errors of List include [ErrNoService], [ErrRefused] and [ErrNoReader].
func List(ctx context.Context) (readers []Reader, err error) {
	conn, err := newHelper()
	if err != nil {
		return nil, err
	}
	// This Card never reserves a card. It only sends queries to the helper process, which makes the PC/SC calls.
	c := newCard(Options{}, conn)
	defer func() { err = errors.Join(err, c.Close()) }()
	candidates, err := c.listReaders(ctx)
	if err != nil {
		return nil, err
	}
	for _, reader := range candidates {
		switch {
		case !reader.Occupied: // there is no card to identify
		case reader.exclusive: // a program has reserved the card, so it cannot be queried
			reader.markInUse()
		default:
			if err := c.queryReader(ctx, &reader.Reader, serialRequest(reader.Name), listTimeout); err != nil {
				return nil, err
			}
		}
		readers = append(readers, reader.Reader)
	}
	return readers, nil
}
