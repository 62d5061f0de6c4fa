package dkek

import (
	"crypto/hpke"
	"encoding/binary"
	"fmt"
)

// A SealedKind identifies the content of a [SealedShare].
type SealedKind uint8

// The kinds of sealed share.
const (
	KindSubShare SealedKind = 1 // a sub-share, sent by its dealer to its holder
	KindRelease  SealedKind = 2 // a whole share, released by its holder to another node
)

// A SealedShare is a sub-share or a released share in transit between nodes. It is encrypted to one
// recipient with HPKE (RFC 9180) in base mode.
//
// The fields before Ciphertext form a cleartext header, which is bound into the encryption. The
// header lets the recipient report a mix-up precisely, for example as [WrongEpoch], where decryption
// would simply fail.
//
// Base mode does not authenticate the sender, so the sender must sign [SealedShare.Encode].
type SealedShare struct {
	Kind       SealedKind `cbor:"1,keyasint"`
	Cluster    ClusterID  `cbor:"2,keyasint"`
	Epoch      uint64     `cbor:"3,keyasint"` // with Attempt, identifies the sharing
	Attempt    uint64     `cbor:"4,keyasint"`
	Dealer     NodeID     `cbor:"5,keyasint"` // the dealer of a sub-share; zero in a release
	Holder     NodeID     `cbor:"6,keyasint"` // the holder to which the sub-share or share belongs
	Suite      Suite      `cbor:"7,keyasint"` // the cipher suite of the recipient's key
	Ciphertext []byte     `cbor:"8,keyasint"` // encapsulated key || AEAD ciphertext
}

// sealDomain is the domain separation prefix of the HPKE info of a SealedShare.
const sealDomain = "keycustodian dkek seal v1\x00"

// newSealedHeader returns a SealedShare without a suite or a ciphertext. The sender calls seal on it,
// and the recipient passes it to open as the expected header.
func newSealedHeader(kind SealedKind, plan *Plan, dealer, holder NodeID) SealedShare {
	return SealedShare{
		Kind:    kind,
		Cluster: plan.Cluster,
		Epoch:   plan.Epoch,
		Attempt: plan.Attempt,
		Dealer:  dealer,
		Holder:  holder,
	}
}

// hpkeInfo returns the HPKE info, which binds the ciphertext to its header and its context, so that
// it cannot be replayed elsewhere.
//
// For a release, contextHash is the hash of the sharing. For a sub-share, it is the hash of the dealing
// plan. transcript is an opaque byte string that identifies this transfer and its ceremony. The sender
// and the recipient each build it themselves.
//
// The encoding is unambiguous because only its last field, the transcript, varies in length.
func (s *SealedShare) hpkeInfo(contextHash Hash, transcript []byte) []byte {
	// The header consists of the kind, cluster, epoch, attempt, dealer and holder.
	const headerSize = 1 + len(ClusterID{}) + 8 + 8 + 2*len(NodeID{})
	b := make([]byte, 0, len(sealDomain)+headerSize+len(contextHash)+len(transcript))
	b = append(b, sealDomain...)
	b = append(b, byte(s.Kind))
	b = append(b, s.Cluster[:]...)
	b = binary.BigEndian.AppendUint64(b, s.Epoch)
	b = binary.BigEndian.AppendUint64(b, s.Attempt)
	b = append(b, s.Dealer[:]...)
	b = append(b, s.Holder[:]...)
	b = append(b, contextHash[:]...)
	return append(b, transcript...)
}

// seal encrypts plaintext to recipient, and returns a copy of the header s with Suite and Ciphertext
// filled in. See [SealedShare.hpkeInfo] for contextHash and transcript.
func (s SealedShare) seal(
	recipient PublicKey, contextHash Hash, transcript []byte, plaintext *Secret,
) (SealedShare, error) {
	publicKey, err := recipient.parse()
	if err != nil {
		return SealedShare{}, err
	}
	_, kdf, aead, err := recipient.Suite.hpkeAlgorithms()
	if err != nil {
		return SealedShare{}, err
	}
	if plaintext.Len() == 0 { // a wiped secret is empty
		return SealedShare{}, &ShareError{Op: "seal", Holder: s.Holder, Reason: Wiped}
	}

	s.Suite = recipient.Suite
	plaintext.With(func(p []byte) {
		s.Ciphertext, err = hpke.Seal(publicKey, kdf, aead, s.hpkeInfo(contextHash, transcript), p)
	})
	if err != nil {
		return SealedShare{}, fmt.Errorf("dkek: seal: %w", err)
	}
	return s, nil
}

// open checks that s has the header want, and decrypts s with key. contextHash and transcript must be
// the values that the sender passed to seal. op names the operation in errors. The caller must wipe
// the result.
func (s *SealedShare) open(
	op string, want SealedShare, key *RecipientKey, contextHash Hash, transcript []byte,
) (*Secret, error) {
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

	plaintext, err := key.decrypt(s.hpkeInfo(contextHash, transcript), s.Ciphertext)
	if err != nil {
		return fail(reasonOf(err))
	}
	return plaintext, nil
}
