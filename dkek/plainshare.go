package dkek

import (
	"bytes"
	"crypto/rand"
	"encoding/hex"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// PlainShare is one of n shares of a whole DKEK for people to keep. Any t of them reconstruct the
// DKEK. Plain shares have nothing to do with a cluster's sharing, and cannot be mixed with its
// shares. Wipe it after use.
type PlainShare struct {
	redacted
	setID     SetID
	threshold int
	kcv       KCV
	point     *Secret // y (32) || x (1)
}

// SetID distinguishes the shares of one [SplitPlain] from those of any other.
type SetID [8]byte

func (id SetID) String() string { return hex.EncodeToString(id[:]) }

// SplitPlain makes n shares of a DKEK with threshold t: n from 2 to 255, t from 2 to
// n; zero means [DefaultPlainShares] and [DefaultPlainThreshold].
func SplitPlain(s *Secret, n, t int) ([]*PlainShare, error) {
	if n == 0 {
		n = DefaultPlainShares
	}
	if t == 0 {
		t = DefaultPlainThreshold
	}
	if n > maxPlainShares || t < 2 || t > n {
		return nil, fmt.Errorf("dkek: split: %d shares with threshold %d: wants 2 <= threshold <= shares <= %d", n, t, maxPlainShares)
	}
	if s.Len() != Size {
		return nil, &ShareError{Op: "split", Reason: BadLength, Detail: "a DKEK has 32 bytes"}
	}
	points, err := shamirSplit(s, n, t)
	if err != nil {
		return nil, err
	}
	var set SetID
	rand.Read(set[:])
	kcv := KCVOf(s)
	shares := make([]*PlainShare, n)
	for i := range shares {
		shares[i] = &PlainShare{setID: set, threshold: t, kcv: kcv, point: points[i]}
	}
	return shares, nil
}

const opReconstruct = "reconstruct"

// ReconstructPlain combines t or more shares of one set, and compares the result with the check value
// that each of them carries. The caller wipes the result.
func ReconstructPlain(shares []*PlainShare) (*Secret, error) {
	fail := func(share *PlainShare, reason Reason) (*Secret, error) {
		return nil, &ShareError{Op: opReconstruct, Reason: reason, Detail: share.label()}
	}
	if len(shares) == 0 {
		return nil, &ShareError{Op: opReconstruct, Reason: TooFewShares, Detail: "none"}
	}
	first := shares[0]
	var x []byte
	for _, share := range shares {
		switch {
		case share.point.Len() != Size+1:
			return fail(share, Wiped)
		case share.setID != first.setID || share.threshold != first.threshold || share.kcv != first.kcv:
			return fail(share, WrongSharing)
		case share.X() == 0:
			return fail(share, ZeroX)
		case bytes.IndexByte(x, share.X()) >= 0:
			return fail(share, Duplicate)
		}
		x = append(x, share.X())
	}
	if len(shares) < first.threshold {
		return nil, tooFewSharesError(opReconstruct, len(shares), first.threshold)
	}
	sum := secret.New(Size)
	for i, share := range shares {
		c := lagrangeCoefficient(x, i)
		share.point.With(func(p []byte) {
			sum.With(func(q []byte) { addScaled(q, p[:Size], c) })
		})
	}
	if KCVOf(sum) != first.kcv {
		sum.Wipe()
		return nil, &ShareError{Op: opReconstruct, Reason: WrongKCV, Detail: "set " + first.setID.String()}
	}
	return sum, nil
}

// Set, Threshold and KCV are the same in all shares of one set.
func (s *PlainShare) ShareSetID() SetID { return s.setID }
func (s *PlainShare) Threshold() int    { return s.threshold }
func (s *PlainShare) KCV() KCV          { return s.kcv }

// X returns the share's number in its set, 1 to 255, or 0 after Wipe.
func (s *PlainShare) X() byte {
	var x byte
	s.point.With(func(p []byte) {
		if len(p) == Size+1 {
			x = p[Size]
		}
	})
	return x
}

func (s *PlainShare) label() string { return fmt.Sprintf("share %d of set %v", s.X(), s.setID) }

// Wipe forgets the share.
func (s *PlainShare) Wipe() { s.point.Wipe() }
