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
	p, err := newHelper()
	if err != nil {
		return nil, err
	}
	c := newCard(Options{}, p)
	defer func() { err = errors.Join(err, c.Close()) }()
	candidates, err := c.listReaders(ctx)
	if err != nil {
		return nil, err
	}
	for _, s := range candidates {
		switch {
		case !s.Occupied:
		case s.exclusive:
			s.markInUse()
		default:
			if err := c.queryReader(ctx, &s.Reader, serialRequest(s.Name), listTimeout); err != nil {
				return nil, err
			}
		}
		readers = append(readers, s.Reader)
	}
	return readers, nil
}
