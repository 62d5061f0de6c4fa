package dkek

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// CombineXORShares joins shares of an existing DKEK by XOR. Each has Size bytes, and all of them are needed.
// One dealer deals the result ([Deal]). If no share is missing, the result is the DKEK. A share
// that is given twice would cancel itself out, and is refused as [Duplicate]. A result of zeros is
// refused as [AllZero]. The caller wipes shares and result.
func CombineXORShares(shares []*Secret) (*Secret, error) {
	fail := func(i int, reason Reason) (*Secret, error) {
		return nil, &ShareError{Op: "import", Reason: reason, Detail: fmt.Sprintf("share %d of %d", i+1, len(shares))}
	}
	if len(shares) == 0 {
		return nil, &ShareError{Op: "import", Reason: TooFewShares, Detail: "none"}
	}
	for i, share := range shares {
		if share.Len() != Size {
			return fail(i, BadLength)
		}
		for _, other := range shares[:i] {
			if share.Equal(other) {
				return fail(i, Duplicate)
			}
		}
	}
	sum := secret.New(Size)
	for _, share := range shares {
		sum.With(func(q []byte) {
			share.With(func(p []byte) { addScaled(q, p, 1) })
		})
	}
	if KCVOf(sum).OfZeros() {
		sum.Wipe()
		return nil, &ShareError{Op: "import", Reason: AllZero}
	}
	return sum, nil
}
