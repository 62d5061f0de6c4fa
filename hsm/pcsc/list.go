//go:build pkcs11

package pcsc

import (
	"context"
	"errors"
)

// List asks every reader for its card. A card that a program uses is not disturbed and has
// hsm.ErrInUse. Its serial is known if that program is one of keycustodian. A card that does not
// answer is given up after ten seconds. Errors: ErrNoService, ErrRefused, ErrNoReader.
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
