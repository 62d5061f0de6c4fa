package dkek

import (
	"crypto/hmac"
	"crypto/sha256"
	"crypto/subtle"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A Remainder is a share of a sharing with a threshold of 1, from which the DKEK has been removed. Such a share is
// sufficient by itself, because the XOR of the y values of its sub-shares is the DKEK. The remainder omits the first y,
// so it reveals nothing about the DKEK, but it becomes the share again once somebody supplies the DKEK.
//
// In place of the omitted value, a remainder can have a fallback: the DKEK, encrypted under the former DKEK. The
// fallback protects a new DKEK from a restart until that DKEK has an escrow of its own.
//
// Call [Remainder.Wipe] when it is no longer needed.
type Remainder struct {
	redacted
	holder  NodeID
	sharing *Sharing
	kcv     KCV
	data    *Secret // like Share.data, but the first Size bytes are the fallback, or zero
}

// fallbackDomain is the domain separation prefix of the pad that encrypts a fallback.
const fallbackDomain = "keycustodian v1 fallback\x00"

// Split returns the DKEK and the remainder of a share whose sharing has a threshold of 1. The caller must wipe both.
func (s *Share) Split(sharing *Sharing) (*Secret, *Remainder, error) {
	key, err := ComputePartial(sharing, []NodeID{s.holder}, s)
	if err != nil {
		return nil, nil, err
	}
	r := &Remainder{holder: s.holder, sharing: sharing, kcv: KCVOf(key), data: s.data.Clone()}
	r.DropFallback()
	return key, r, nil
}

// Complete returns the share that consists of r and the DKEK key. It fails if key is any other value. The caller must
// wipe the share.
func (r *Remainder) Complete(key *Secret) (*Share, error) {
	data := r.data.Clone()
	data.With(func(subShares []byte) {
		firstY := subShares[:Size]
		key.With(func(p []byte) { copy(firstY, p) })
		for offset := subShareSize; offset < len(subShares); offset += subShareSize {
			xorInto(firstY, subShares[offset:offset+Size])
		}
	})
	return newVerifiedShare("complete share", r.sharing, r.holder, data)
}

// SetFallback stores key, the DKEK of the share, encrypted under the DKEK former.
func (r *Remainder) SetFallback(key, former *Secret) {
	r.data.With(func(subShares []byte) {
		key.With(func(p []byte) { copy(subShares[:Size], p) })
		r.applyPad(subShares[:Size], former)
	})
}

// OpenFallback decrypts the fallback with the DKEK former, and returns the DKEK of the share, which the caller must
// wipe.
func (r *Remainder) OpenFallback(former *Secret) (*Secret, error) {
	key := secret.New(Size)
	key.With(func(p []byte) {
		r.data.With(func(subShares []byte) { copy(p, subShares) })
		r.applyPad(p, former)
	})
	if KCVOf(key) != r.kcv {
		key.Wipe()
		return nil, &ShareError{Op: "open fallback", Holder: r.holder, Reason: WrongKCV}
	}
	return key, nil
}

// applyPad encrypts or decrypts value in place. A sharing has only one DKEK, so no pad encrypts two values.
func (r *Remainder) applyPad(value []byte, former *Secret) {
	sharingHash := r.sharing.Hash()
	secret.Do(func() {
		former.With(func(key []byte) {
			mac := hmac.New(sha256.New, key)
			mac.Write([]byte(fallbackDomain))
			mac.Write(sharingHash[:])
			pad := mac.Sum(nil)
			xorInto(value, pad)
			secret.Wipe(pad)
		})
	})
}

// HasFallback reports whether r has a fallback.
func (r *Remainder) HasFallback() (found bool) {
	r.data.With(func(subShares []byte) {
		found = subtle.ConstantTimeCompare(subShares[:Size], make([]byte, Size)) == 0
	})
	return found
}

// DropFallback erases the fallback, if there is one.
func (r *Remainder) DropFallback() { r.data.With(func(subShares []byte) { clear(subShares[:Size]) }) }

// SealAtRest returns the content of a share file for r. See [Share.SealAtRest] for box.
func (r *Remainder) SealAtRest(box *secret.Box) ([]byte, error) {
	return encodeShareFile(box, r.holder, r.sharing, r.kcv, r.data)
}

// OpenRemainder is like [ShareFile.Open], for a file whose WithheldKCV is set.
func (f *ShareFile) OpenRemainder(box *secret.Box) (*Remainder, error) {
	data, err := f.decrypt(box)
	if err != nil {
		return nil, err
	}
	return &Remainder{holder: f.Holder, sharing: f.Sharing, kcv: f.WithheldKCV, data: data}, nil
}

// Wipe erases the remainder from memory.
func (r *Remainder) Wipe() { r.data.Wipe() }
