package fsm

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// This file validates public keys, which commands carry as a DER SubjectPublicKeyInfo (RFC 5280):
//
//	SubjectPublicKeyInfo ::= SEQUENCE {
//		algorithm        AlgorithmIdentifier,
//		subjectPublicKey BIT STRING
//	}
//
// It compares bytes instead of using crypto/x509. What that package accepts can change between Go
// releases, and nodes that run different builds must accept the same commands.

// Fixed parts of a SubjectPublicKeyInfo, in DER with their tags and lengths. The object identifiers
// of curves and of ML-DSA parameter sets are in keyTypes.
var (
	// ed25519SPKIPrefix is everything that precedes the 32 bytes of an Ed25519 key.
	ed25519SPKIPrefix = []byte{0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00}

	// rsaAlgorithmID is the AlgorithmIdentifier for rsaEncryption (1.2.840.113549.1.1.1).
	rsaAlgorithmID = []byte{0x30, 0x0d, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01, 0x05, 0x00}

	// ecPublicKeyOID is the object identifier id-ecPublicKey (1.2.840.10045.2.1).
	ecPublicKeyOID = []byte{0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01}
)

// readDERElement reads one DER element from the start of in, and returns its content and the
// remaining input. It fails unless the element has the given tag, is complete, and has a minimally
// encoded length that fits in two bytes.
func readDERElement(in []byte, tag byte) (content, rest []byte, ok bool) {
	if len(in) < 2 || in[0] != tag {
		return nil, nil, false
	}
	length, in := int(in[1]), in[2:]
	if length >= 0x80 {
		size := length & 0x7f
		if size == 0 || size > 2 || len(in) < size || in[0] == 0 {
			return nil, nil, false
		}
		length = 0
		for _, b := range in[:size] {
			length = length<<8 | int(b)
		}
		if in = in[size:]; length < 0x80 {
			return nil, nil, false
		}
	}
	if len(in) < length {
		return nil, nil, false
	}
	return in[:length], in[length:], true
}

// validatePublicKey checks that public is the DER SubjectPublicKeyInfo of a key of the given type.
// It checks the structure and sizes, but not, for example, that a point is on its curve. The node
// that generated or imported a key has already tested that it works.
func validatePublicKey(public []byte, keyType hsm.KeyType) *Error {
	bad := refuse(BadRequest, "public key is not the SubjectPublicKeyInfo of a key of type %s", keyType)
	if len(public) > MaxPublicKeyBytes && keyType.Family() != hsm.FamilyMLDSA { // ML-DSA keys can be longer
		return refuse(BadRequest, "public key longer than %d bytes", MaxPublicKeyBytes)
	}
	if keyType.Family() == hsm.FamilyEd25519 {
		if len(public) != len(ed25519SPKIPrefix)+ed25519.PublicKeySize || !bytes.HasPrefix(public, ed25519SPKIPrefix) {
			return bad
		}
		return nil
	}
	whole, rest, ok := readDERElement(public, 0x30)
	if !ok || len(rest) > 0 {
		return bad
	}
	head := rsaAlgorithmID
	switch oid := keyTypes[keyType].oid; keyType.Family() {
	case hsm.FamilyEC:
		head = append([]byte{0x30, byte(len(ecPublicKeyOID) + len(oid))}, append(bytes.Clone(ecPublicKeyOID), oid...)...)
	case hsm.FamilyMLDSA:
		head = append([]byte{0x30, byte(len(oid))}, oid...)
	}
	body, found := bytes.CutPrefix(whole, head)
	bits, rest, ok := readDERElement(body, 0x03)
	if !found || !ok || len(rest) > 0 || len(bits) < 2 || bits[0] != 0 {
		return bad
	}
	switch bits = bits[1:]; keyType.Family() {
	case hsm.FamilyEC:
		if len(bits) != 1+2*((keyType.Bits()+7)/8) || bits[0] != 4 {
			return bad
		}
	case hsm.FamilyRSA:
		if !isValidRSAPublicKey(bits, keyType.Bits()) {
			return bad
		}
	case hsm.FamilyMLDSA:
		if 8*len(bits) != keyType.Bits() {
			return bad
		}
	default:
		return bad
	}
	return nil
}

// isValidRSAPublicKey reports whether in is a DER RSAPublicKey (RFC 8017) with an odd modulus of
// exactly the given number of bits, and a positive, odd exponent of at most 8 bytes.
func isValidRSAPublicKey(in []byte, bits int) bool {
	key, rest, ok := readDERElement(in, 0x30)
	if !ok || len(rest) > 0 {
		return false
	}
	modulus, rest, ok := readDERElement(key, 0x02)
	if !ok || len(modulus) != bits/8+1 || modulus[0] != 0 || modulus[1] < 0x80 || modulus[len(modulus)-1]&1 == 0 {
		return false
	}
	exponent, rest, ok := readDERElement(rest, 0x02)
	return ok && len(rest) == 0 && len(exponent) > 0 && len(exponent) <= 8 && exponent[0] < 0x80 && exponent[len(exponent)-1]&1 == 1
}

// parseIdentityKey parses a public key that identifies a signer, such as a node or an operator. It
// must be the DER SubjectPublicKeyInfo of an Ed25519 or ECDSA P-256 key.
func parseIdentityKey(public []byte) (crypto.PublicKey, *Error) {
	if validatePublicKey(public, hsm.Ed25519) == nil {
		return ed25519.PublicKey(public[len(ed25519SPKIPrefix):]), nil
	}
	if validatePublicKey(public, hsm.ECDSAP256) == nil {
		if key, err := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), public[len(public)-65:]); err == nil {
			return key, nil
		}
	}
	return nil, refuse(BadRequest, "a node's or operator's key is Ed25519 or ECDSA P-256, as DER SubjectPublicKeyInfo")
}

// validateIdentityKey checks that [parseIdentityKey] accepts public, and returns its fingerprint.
func validateIdentityKey(public []byte) (dkek.Fingerprint, *Error) {
	if _, err := parseIdentityKey(public); err != nil {
		return dkek.Fingerprint{}, err
	}
	return FingerprintOf(public), nil
}
