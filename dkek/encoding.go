package dkek

import (
	"bytes"
	"crypto/sha256"
	"fmt"

	"github.com/fxamacker/cbor/v2"
)

// Dealing plans, sharings and sealed shares (shares encrypted for another node) are hashed or signed,
// so each value must have exactly one encoding. This file implements that canonical encoding, which is
// deterministic CBOR.

// Domain separation prefixes. Each kind of data is hashed with its own prefix, so that a hash of one
// kind cannot be passed off as a hash of another.
const (
	planDomain       = "keycustodian dkek plan v1\x00"
	sharingDomain    = "keycustodian dkek sharing v1\x00"
	commitmentDomain = "keycustodian dkek commitment v1\x00"
)

// encodeCanonical returns the core deterministic CBOR encoding of v (RFC 8949, section 4.2.1).
func encodeCanonical(v any) ([]byte, error) {
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		return nil, err
	}
	return mode.Marshal(v)
}

// decodeCanonical decodes data into v, and accepts only the canonical encoding. It returns a
// [*ShareError] for the operation op, with the reason [BadLength] if data is longer than maxSize and
// [BadFormat] if data is malformed or not canonical.
func decodeCanonical(op string, data []byte, maxSize int, v any) error {
	fail := func(reason Reason, detail string) error {
		return &ShareError{Op: op, Reason: reason, Detail: detail}
	}
	if len(data) > maxSize {
		return fail(BadLength, fmt.Sprintf("longer than %d bytes", maxSize))
	}

	mode, err := cbor.DecOptions{
		DupMapKey:         cbor.DupMapKeyEnforcedAPF,
		IndefLength:       cbor.IndefLengthForbidden,
		TagsMd:            cbor.TagsForbidden,
		ExtraReturnErrors: cbor.ExtraDecErrorUnknownField,
		MaxNestedLevels:   8,
	}.DecMode()
	if err != nil {
		return err
	}
	if err := mode.Unmarshal(data, v); err != nil {
		return fail(BadFormat, err.Error())
	}

	// The decoder tolerates some deviations, such as integers that are longer than necessary and
	// identifiers of the wrong length. Encoding the value again exposes them.
	reencoded, err := encodeCanonical(v)
	if err != nil {
		return err
	}
	if !bytes.Equal(reencoded, data) {
		return fail(BadFormat, "not in canonical form")
	}
	return nil
}

// hashWithDomain returns the SHA-256 hash of domain followed by the canonical encoding of v. It
// panics if v cannot be encoded. That cannot happen for a [Plan] or a [Sharing], whose fields all
// have types that CBOR supports.
func hashWithDomain(domain string, v any) Hash {
	data, err := encodeCanonical(v)
	if err != nil {
		panic("dkek: internal error: cannot encode a plan or sharing: " + err.Error())
	}
	return sha256.Sum256(append([]byte(domain), data...))
}

// Hash returns the hash that identifies the dealing plan.
func (p *Plan) Hash() Hash { return hashWithDomain(planDomain, p) }

// Hash returns the hash that identifies the sharing.
func (s *Sharing) Hash() Hash { return hashWithDomain(sharingDomain, s) }

// Encode returns the canonical encoding of the sharing. A valid sharing takes at most 16 KiB.
func (s *Sharing) Encode() ([]byte, error) { return encodeCanonical(s) }

// ParseSharing decodes the result of [Sharing.Encode] and validates the sharing.
func ParseSharing(data []byte) (*Sharing, error) {
	var s Sharing
	if err := decodeCanonical("parse sharing", data, maxSharingSize, &s); err != nil {
		return nil, err
	}
	if err := s.Validate(); err != nil {
		return nil, err
	}
	return &s, nil
}

// Encode returns the canonical encoding of the sealed share, which is what its sender signs. A valid
// sealed share takes at most 4.5 KiB.
func (s *SealedShare) Encode() ([]byte, error) { return encodeCanonical(s) }

// ParseSealedShare decodes the result of [SealedShare.Encode]. It validates the kind, the cipher
// suite and the length of the ciphertext, but does not decrypt anything.
func ParseSealedShare(data []byte) (*SealedShare, error) {
	const op = "parse sealed share"
	var s SealedShare
	if err := decodeCanonical(op, data, maxSealedShareSize, &s); err != nil {
		return nil, err
	}

	fail := func(reason Reason) (*SealedShare, error) {
		return nil, &ShareError{Op: op, Holder: s.Holder, Dealer: s.Dealer, Reason: reason}
	}
	switch {
	case s.Kind != KindSubShare && s.Kind != KindRelease:
		return fail(WrongKind)
	case s.Suite.Validate() != nil:
		return fail(WrongSuite)
	case len(s.Ciphertext) == 0 || len(s.Ciphertext) > maxCiphertextSize:
		return fail(BadLength)
	}
	return &s, nil
}
