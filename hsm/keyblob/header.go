package keyblob

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// Type is the kind of key in a blob.
type Type byte

const (
	TypeRSA     Type = 5  // d, n, e
	TypeRSACRT  Type = 6  // dP, dQ, p, qInv, q, n, e; read, never written
	TypeEC      Type = 12 // domain parameters, d, Q
	TypeAES     Type = 15 // the raw key
	TypeEd25519 Type = 0xED
	TypeHMAC    Type = 0xEE // the raw key
	TypeMLDSA   Type = 0xEF // the seed
)

// families has the family of each type that is written, as hsm.Family names it.
var families = map[Type]string{
	TypeRSA: keytype.RSA, TypeEC: keytype.EC, TypeEd25519: keytype.Ed25519, TypeMLDSA: keytype.MLDSA, TypeAES: keytype.AES, TypeHMAC: keytype.HMAC,
}

// TypeOf returns the type that is written for the keys of a family, or 0.
func TypeOf[Family ~string](family Family) Type {
	for t, name := range families {
		if name == string(family) {
			return t
		}
	}
	return 0
}

// Family returns the family of a type's keys, or "" for an unknown type.
func (t Type) Family() string {
	if t == TypeRSACRT {
		t = TypeRSA
	}
	return families[t]
}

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

// OfVendor reports whether a SmartCard-HSM reads blobs of this type. Hardware drivers
// refuse other blobs without sending them to the device.
func (t Type) OfVendor() bool {
	return t == TypeRSA || t == TypeRSACRT || t == TypeEC || t == TypeAES
}

// The object identifiers of the default algorithms, DER contents.
const (
	rsaOID     = "\x04\x00\x7F\x00\x07\x02\x02\x02\x01\x02" // id-TA-RSA-v1-5-SHA-256
	ecOID      = "\x04\x00\x7F\x00\x07\x02\x02\x02\x02\x03" // id-TA-ECDSA-SHA-256
	aesOID     = "\x60\x86\x48\x01\x65\x03\x04\x01"         // aes
	ed25519OID = "\x2B\x65\x70"                             // id-Ed25519, RFC 8410
)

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

// Header is the unencrypted part of a blob. Nothing in it is proven until the blob is unwrapped.
type Header struct {
	KCV              [KCVSize]byte
	Type             Type   // may be unknown to this package
	DefaultAlgorithm []byte // object identifier, DER contents
	Algorithms       []byte // what the key may do; empty if the blob has no list
	AccessConditions []byte // empty in every known blob
	KeyOID           []byte // empty in every known blob
}

// ParseHeader reads a blob's header, and checks that a ciphertext of whole blocks and a
// MAC follow. The Header keeps no reference to blob. Errors: [ErrMalformed].
func ParseHeader(blob []byte) (Header, error) {
	header, _, err := splitBlob(blob)
	if err != nil {
		return Header{}, fmt.Errorf("keyblob: header: %w", err)
	}
	return header, nil
}

// splitBlob returns the header and the ciphertext. The ciphertext points into blob.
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
	n := len(r.rest) - macSize
	if n < 16 || n%16 != 0 {
		return Header{}, nil, fmt.Errorf("%w: the ciphertext is not whole blocks", ErrMalformed)
	}
	return h, r.rest[:n], nil
}

// clone copies b. A copy of an empty field is empty, not nil: nil would ask for the default list.
func clone(b []byte) []byte {
	if len(b) == 0 {
		return []byte{}
	}
	// The runtime keeps the objects that it must wipe in a sorted list for each 8 KiB of the heap. With objects of a
	// few bytes that list gets so long that an insertion takes longer than wrapping the key.
	const minCapacity = 128
	return append(make([]byte, 0, max(len(b), minCapacity)), b...)
}
