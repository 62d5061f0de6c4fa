package dkek

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// CombineXORShares returns the XOR of shares, each of which must be [Size] bytes long.
//
// It is used to import a DKEK that was created outside the cluster. Such a DKEK is the XOR of all its
// shares, which people keep in files. These are not Shamir shares, and the files are unrelated to a
// node's [ShareFile]. People enter the shares at one or more nodes, which act as the dealers. Each dealer
// combines the shares that it was given and passes the result to [Deal]. If all shares were entered at
// one node, the result is the DKEK itself.
//
// A repeated share would cancel itself out, and is rejected as [Duplicate]. An all-zero result is
// rejected as [AllZero]. The caller must wipe the shares and the result.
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
		sum.With(func(dst []byte) {
			share.With(func(src []byte) { xorInto(dst, src) })
		})
	}
	// The sum is all zeros if it has the check value of the all-zero key.
	if KCVOf(sum).OfZeros() {
		sum.Wipe()
		return nil, &ShareError{Op: "import", Reason: AllZero}
	}
	return sum, nil
}
