package standalone

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// GenerateShares generates a random DKEK and splits it into total shares, any threshold of which reconstruct it. It
// requires 2 <= threshold <= total <= 255. A threshold of zero means 3, and a total of zero means 5.
//
// Each share is a line of ASCII text with a checksum, suitable for a file or for paper. Shares are not encrypted: give
// each to a different person, and then clear its slice.
func GenerateShares(threshold, total int) ([][]byte, error) {
	key := secret.Random(dkek.Size)
	defer key.Wipe()
	shares, err := dkek.SplitPlain(key, total, threshold)
	if err != nil {
		return nil, err
	}
	encoded := make([][]byte, len(shares))
	for i, share := range shares {
		text, err := share.EncodeText()
		share.Wipe()
		if err != nil {
			return nil, err
		}
		text.With(func(p []byte) { encoded[i] = bytes.Clone(p) })
		text.Wipe()
	}
	return encoded, nil
}

// Reconstruct recovers a DKEK from at least a threshold of the shares that one call of [GenerateShares] returned, in
// any order. It returns an error if the shares are too few, repeated, damaged or from different sets, and verifies
// the result against the key check value that each share contains.
//
// The shares are not modified. The caller must wipe the result.
func Reconstruct(shares ...[]byte) (*hsm.Secret, error) {
	parsed := make([]*dkek.PlainShare, len(shares))
	for i, encoded := range shares {
		text := hsm.NewSecret(bytes.Clone(encoded))
		share, err := dkek.ParsePlainShare(text)
		text.Wipe()
		if err != nil {
			return nil, fmt.Errorf("standalone: share %d of the %d given: %w", i+1, len(shares), withoutClusterAdvice(err))
		}
		defer share.Wipe()
		parsed[i] = share
	}
	key, err := dkek.ReconstructPlain(parsed)
	return key, withoutClusterAdvice(err)
}

// withoutClusterAdvice replaces the remedies of package dkek that apply only to a cluster.
func withoutClusterAdvice(err error) error {
	var shareErr *dkek.ShareError
	if !errors.As(err, &shareErr) {
		return err
	}
	switch {
	case errors.Is(err, dkek.TooFewShares):
		return fmt.Errorf("standalone: %w (%s): pass more shares of the same set", shareErr.Reason, shareErr.Detail)
	case errors.Is(err, dkek.BadLength):
		return fmt.Errorf("%w: pass the text of exactly one share", shareErr.Reason)
	}
	return err
}
