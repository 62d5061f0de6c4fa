package keyblob

import (
	"crypto/aes"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// Type is the kind of key in a blob.
type Type byte

// The comments list what a SmartCard-HSM blob of each type contains. TypeEd25519, TypeHMAC and TypeMLDSA
// are extensions of this project.
const (
	TypeRSA     Type = 5    // d, n, e
	TypeRSACRT  Type = 6    // dP, dQ, p, qInv, q, n, e; read, never written
	TypeEC      Type = 12   // domain parameters, d, Q
	TypeAES     Type = 15   // the raw key
	TypeEd25519 Type = 0xED // the seed and the public key
	TypeHMAC    Type = 0xEE // the raw key
	TypeMLDSA   Type = 0xEF // the seed
)

// families maps each type that this package writes to the name of its hsm.Family.
var families = map[Type]string{
	TypeRSA: keytype.RSA, TypeEC: keytype.EC, TypeEd25519: keytype.Ed25519,
	TypeMLDSA: keytype.MLDSA, TypeAES: keytype.AES, TypeHMAC: keytype.HMAC,
}

// TypeOf returns the type with which keys of an hsm.Family are wrapped, or 0 for an unknown family.
func TypeOf[Family ~string](family Family) Type {
	for t, name := range families {
		if name == string(family) {
			return t
		}
	}
	return 0
}

// Family returns the name of the hsm.Family for t, or "" for an unknown type.
func (t Type) Family() string {
	if t == TypeRSACRT {
		t = TypeRSA
	}
	return families[t]
}

// String returns the name of t for use in messages.
func (t Type) String() string {
	switch t {
	case TypeRSA:
		return "RSA"
	case TypeRSACRT:
		return "RSA-CRT"
	case TypeEC:
		return "EC"
	case TypeAES:
		return "AES"
	case TypeEd25519:
		return "Ed25519"
	case TypeHMAC:
		return "HMAC"
	case TypeMLDSA:
		return "ML-DSA"
	}
	return fmt.Sprintf("unknown type %d", byte(t))
}

// OfVendor reports whether t is one of the SmartCard-HSM's native types. Hardware drivers reject blobs
// of other types without sending them to the device.
func (t Type) OfVendor() bool {
	return t == TypeRSA || t == TypeRSACRT || t == TypeEC || t == TypeAES
}

// These are the object identifiers (OIDs) of the default algorithms, in DER without tag and length.
const (
	rsaOID     = "\x04\x00\x7F\x00\x07\x02\x02\x02\x01\x02" // id-TA-RSA-v1-5-SHA-256
	ecOID      = "\x04\x00\x7F\x00\x07\x02\x02\x02\x02\x03" // id-TA-ECDSA-SHA-256
	aesOID     = "\x60\x86\x48\x01\x65\x03\x04\x01"         // aes
	ed25519OID = "\x2B\x65\x70"                             // id-Ed25519, RFC 8410
)

// oid returns the OID of the default algorithm for t, or "" if t has none.
func (t Type) oid() string {
	switch t {
	case TypeRSA, TypeRSACRT:
		return rsaOID
	case TypeEC:
		return ecOID
	case TypeAES:
		return aesOID
	case TypeEd25519:
		return ed25519OID
	}
	return ""
}

// Header is the unencrypted part of a SmartCard-HSM blob. It cannot be trusted until the blob has been
// unwrapped, which verifies the MAC.
type Header struct {
	KCV              [KCVSize]byte
	Type             Type   // may be unknown to this package
	DefaultAlgorithm []byte // object identifier, in DER without tag and length
	Algorithms       []byte // codes of the permitted algorithms; empty if the blob has no list
	AccessConditions []byte // empty in every known blob
	KeyOID           []byte // empty in every known blob
}

// ParseHeader parses the header of a SmartCard-HSM blob, and checks that the remaining length fits a
// ciphertext of whole AES blocks and a MAC. The result does not alias blob. The error wraps [ErrMalformed].
func ParseHeader(blob []byte) (Header, error) {
	header, _, err := splitBlob(blob)
	if err != nil {
		return Header{}, fmt.Errorf("keyblob: header: %w", err)
	}
	return header, nil
}

// splitBlob returns the header and the ciphertext of a SmartCard-HSM blob. The ciphertext aliases blob.
func splitBlob(blob []byte) (Header, []byte, error) {
	if len(blob) > MaxBlob {
		return Header{}, nil, fmt.Errorf("%w: %d bytes, at most %d", ErrMalformed, len(blob), MaxBlob)
	}
	r := &reader{rest: blob}
	var h Header
	copy(h.KCV[:], r.raw(KCVSize, "check value"))
	if b := r.raw(1, "type"); b != nil {
		h.Type = Type(b[0])
	}
	h.DefaultAlgorithm = clone(r.lengthPrefixed(maxOID, "default algorithm"))
	h.Algorithms = clone(r.lengthPrefixed(MaxAlgorithms, "algorithm list"))
	h.AccessConditions = clone(r.lengthPrefixed(MaxAlgorithms, "access conditions"))
	h.KeyOID = clone(r.lengthPrefixed(maxOID, "key identifier"))
	if r.err != nil {
		return Header{}, nil, r.err
	}
	ciphertextLen := len(r.rest) - macSize
	if ciphertextLen < aes.BlockSize || ciphertextLen%aes.BlockSize != 0 {
		return Header{}, nil, fmt.Errorf("%w: the ciphertext is not whole blocks", ErrMalformed)
	}
	return h, r.rest[:ciphertextLen], nil
}

// clone returns a copy of b that is never nil. An empty algorithm list must not become nil, because Wrap
// replaces a nil list with the default algorithms.
func clone(b []byte) []byte {
	if len(b) == 0 {
		return []byte{}
	}
	// Over-allocate for speed. Keys are wrapped inside secret.Do, where the runtime records each allocation in
	// order to wipe it later. It uses one sorted list for each 8 KiB of heap, and tiny objects make that list
	// so long that an insertion takes longer than wrapping the key.
	const minCapacity = 128
	return append(make([]byte, 0, max(len(b), minCapacity)), b...)
}
