package dkek

import (
	"crypto/hpke"
	"encoding/binary"
	"fmt"
)

// SealedKind tells what is inside a [SealedShare].
type SealedKind uint8

const (
	KindSubShare SealedKind = 1 // the sub-share from one dealer to one holder
	KindRelease  SealedKind = 2 // a holder's whole share, released
)

// SealedShare is a sub-share or a released bundle, encrypted with HPKE (base mode) to one recipient.
// Everything else in it is in clear, and bound into the encryption. It says what this claims to
// be, so that a mistake gets its own reason. It does not prove who made it: the sender signs
// [SealedShare.Encode].
type SealedShare struct {
	Kind       SealedKind `cbor:"1,keyasint"`
	Cluster    ClusterID  `cbor:"2,keyasint"`
	Epoch      uint64     `cbor:"3,keyasint"`
	Attempt    uint64     `cbor:"4,keyasint"`
	Dealer     NodeID     `cbor:"5,keyasint"` // zero in a bundle
	Holder     NodeID     `cbor:"6,keyasint"`
	Suite      Suite      `cbor:"7,keyasint"`
	Ciphertext []byte     `cbor:"8,keyasint"` // encapsulated key || AEAD ciphertext
}

// sealDomain starts the HPKE info of everything that is sealed here.
const sealDomain = "keycustodian dkek seal v1\x00"

// newSealedHeader returns a Sealed without ciphertext. It says what is expected, or what is going to be
// sealed.
func newSealedHeader(kind SealedKind, plan *Plan, dealer, holder NodeID) SealedShare {
	return SealedShare{Kind: kind, Cluster: plan.Cluster, Epoch: plan.Epoch, Attempt: plan.Attempt, Dealer: dealer, Holder: holder}
}

// hpkeInfo is the whole HPKE info: fixed lengths first, the caller's transcript last.
// about is the plan's hash for a sub-share and the sharing's for a bundle.
func (s *SealedShare) hpkeInfo(about Hash, transcript []byte) []byte {
	b := make([]byte, 0, len(sealDomain)+1+16+8+8+16+16+32+len(transcript))
	b = append(b, sealDomain...)
	b = append(b, byte(s.Kind))
	b = append(b, s.Cluster[:]...)
	b = binary.BigEndian.AppendUint64(b, s.Epoch)
	b = binary.BigEndian.AppendUint64(b, s.Attempt)
	b = append(b, s.Dealer[:]...)
	b = append(b, s.Holder[:]...)
	b = append(b, about[:]...)
	return append(b, transcript...)
}

// seal encrypts a secret to a recipient under this claim.
func (s SealedShare) seal(to PublicKey, about Hash, transcript []byte, plaintext *Secret) (SealedShare, error) {
	public, err := to.parse()
	if err != nil {
		return SealedShare{}, err
	}
	_, kdf, aead, err := to.Suite.hpkeAlgorithms()
	if err != nil {
		return SealedShare{}, err
	}
	if plaintext.Len() == 0 {
		return SealedShare{}, &ShareError{Op: "seal", Holder: s.Holder, Reason: Wiped}
	}
	s.Suite = to.Suite
	plaintext.With(func(p []byte) {
		s.Ciphertext, err = hpke.Seal(public, kdf, aead, s.hpkeInfo(about, transcript), p)
	})
	if err != nil {
		return SealedShare{}, fmt.Errorf("dkek: seal: %w", err)
	}
	return s, nil
}

// open checks that s claims what want claims, and decrypts it.
func (s *SealedShare) open(op string, want SealedShare, key *RecipientKey, about Hash, transcript []byte) (*Secret, error) {
	fail := func(reason Reason) (*Secret, error) {
		return nil, &ShareError{Op: op, Holder: want.Holder, Dealer: want.Dealer, Reason: reason}
	}
	switch {
	case s.Kind != want.Kind:
		return fail(WrongKind)
	case s.Cluster != want.Cluster:
		return fail(WrongCluster)
	case s.Epoch != want.Epoch:
		return fail(WrongEpoch)
	case s.Attempt != want.Attempt:
		return fail(WrongAttempt)
	case s.Dealer != want.Dealer:
		return fail(WrongDealer)
	case s.Holder != want.Holder:
		return fail(WrongHolder)
	case s.Suite != key.suite:
		return fail(WrongSuite)
	case len(s.Ciphertext) > maxCiphertextSize:
		return fail(BadLength)
	}
	plaintext, err := key.decrypt(s.hpkeInfo(about, transcript), s.Ciphertext)
	if err != nil {
		return fail(reasonOf(err))
	}
	return plaintext, nil
}
