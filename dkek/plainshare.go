package dkek

import (
	"bytes"
	"crypto/rand"
	"encoding/hex"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A PlainShare is a standalone Shamir share of a DKEK, for a person to keep. [SplitPlain] creates a
// set of them from the whole DKEK, and [ReconstructPlain] recovers the DKEK from a threshold of them.
//
// Plain shares are independent of any cluster, and cannot be combined with the [Share] of a node.
// Call [PlainShare.Wipe] when the share is no longer needed.
type PlainShare struct {
	redacted
	setID     SetID
	threshold int     // the number of shares needed to reconstruct the DKEK
	kcv       KCV     // the check value of the DKEK
	point     *Secret // the point in Shamir's scheme: y (Size bytes) || x (1 byte)
}

// A SetID is a random identifier for the set of shares that one call of [SplitPlain] returned.
type SetID [8]byte

// String returns the ID in hexadecimal.
func (id SetID) String() string { return hex.EncodeToString(id[:]) }

// SplitPlain splits key, a DKEK, into n shares, any t of which reconstruct it. It requires
// 2 <= t <= n <= 255. An n of zero means [DefaultPlainShares], and a t of zero means
// [DefaultPlainThreshold].
func SplitPlain(key *Secret, n, t int) ([]*PlainShare, error) {
	if n == 0 {
		n = DefaultPlainShares
	}
	if t == 0 {
		t = DefaultPlainThreshold
	}
	if n > maxPlainShares || t < 2 || t > n {
		return nil, fmt.Errorf(
			"dkek: split: cannot create %d shares with threshold %d: requires 2 <= threshold <= shares <= %d",
			n, t, maxPlainShares)
	}
	if key.Len() != Size {
		return nil, &ShareError{Op: "split", Reason: BadLength, Detail: "a DKEK must be 32 bytes long"}
	}

	points, err := shamirSplit(key, n, t)
	if err != nil {
		return nil, err
	}
	var setID SetID
	rand.Read(setID[:])
	kcv := KCVOf(key)
	shares := make([]*PlainShare, n)
	for i := range shares {
		shares[i] = &PlainShare{setID: setID, threshold: t, kcv: kcv, point: points[i]}
	}
	return shares, nil
}

// opReconstruct is the [ShareError.Op] of the errors of ReconstructPlain.
const opReconstruct = "reconstruct"

// ReconstructPlain recovers the DKEK from at least a threshold of distinct shares of one set. It
// verifies the result against the check value that the shares carry. The caller must wipe the result.
func ReconstructPlain(shares []*PlainShare) (*Secret, error) {
	fail := func(share *PlainShare, reason Reason) (*Secret, error) {
		return nil, &ShareError{Op: opReconstruct, Reason: reason, Detail: share.label()}
	}
	if len(shares) == 0 {
		return nil, &ShareError{Op: opReconstruct, Reason: TooFewShares, Detail: "none"}
	}

	first := shares[0]
	var xs []byte // the x coordinate of each share
	for _, share := range shares {
		switch {
		case share.point.Len() != pointSize: // a wiped secret is empty
			return fail(share, Wiped)
		case share.setID != first.setID || share.threshold != first.threshold || share.kcv != first.kcv:
			return fail(share, WrongSharing)
		case share.X() == 0:
			return fail(share, ZeroX)
		case bytes.IndexByte(xs, share.X()) >= 0:
			return fail(share, Duplicate)
		}
		xs = append(xs, share.X())
	}
	if len(shares) < first.threshold {
		return nil, tooFewSharesError(opReconstruct, len(shares), first.threshold)
	}

	// The DKEK is the value at x = 0 of the polynomial through the points. Lagrange interpolation
	// computes it as a weighted sum of the y values.
	key := secret.New(Size)
	for i, share := range shares {
		weight := lagrangeCoefficient(xs, i)
		share.point.With(func(point []byte) {
			key.With(func(sum []byte) { addScaled(sum, point[:Size], weight) })
		})
	}
	if KCVOf(key) != first.kcv {
		key.Wipe()
		return nil, &ShareError{Op: opReconstruct, Reason: WrongKCV, Detail: "set " + first.setID.String()}
	}
	return key, nil
}

// X returns the share's x coordinate, a number from 1 to 255 that identifies it within its set. It
// returns 0 if the share has been wiped.
func (s *PlainShare) X() byte {
	var x byte
	s.point.With(func(point []byte) {
		if len(point) == pointSize {
			x = point[Size]
		}
	})
	return x
}

// label identifies the share in error messages.
func (s *PlainShare) label() string { return fmt.Sprintf("share %d of set %v", s.X(), s.setID) }

// Wipe erases the share from memory.
func (s *PlainShare) Wipe() { s.point.Wipe() }
