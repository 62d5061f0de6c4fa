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

// DER tags.
const (
	derTagInteger   = 0x02
	derTagBitString = 0x03
	derTagSequence  = 0x30
)

// readDERElement reads one DER element from the start of in, and returns its content and the
// remaining input. It fails unless the element has the given tag, is complete, and has a minimally
// encoded length that fits in two bytes.
func readDERElement(in []byte, tag byte) (content, rest []byte, ok bool) {
	if len(in) < 2 || in[0] != tag {
		return nil, nil, false
	}
	length := int(in[1])
	in = in[2:]

	if length >= 0x80 {
		// This is the long form, in which the low 7 bits give the number of length bytes that follow.
		size := length & 0x7f
		if size == 0 || size > 2 || len(in) < size {
			return nil, nil, false
		}
		length = 0
		for _, b := range in[:size] {
			length = length<<8 | int(b)
		}
		if in[0] == 0 || length < 0x80 {
			return nil, nil, false // a shorter encoding exists
		}
		in = in[size:]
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
	// ML-DSA keys are exempt from the limit. They can be longer, but each type has one fixed length.
	if len(public) > MaxPublicKeyBytes && keyType.Family() != hsm.FamilyMLDSA {
		return refuse(BadRequest, "the public key is longer than %d bytes", MaxPublicKeyBytes)
	}
	if !isSPKIOfType(public, keyType) {
		return refuse(BadRequest, "invalid public key: must be the SubjectPublicKeyInfo of a key of type %s", keyType)
	}
	return nil
}

// isSPKIOfType reports whether spki is a well-formed SubjectPublicKeyInfo for the given key type.
func isSPKIOfType(spki []byte, keyType hsm.KeyType) bool {
	oid := keyTypes[keyType].oid // the curve or ML-DSA parameter set, as DER bytes in a string
	switch keyType.Family() {
	case hsm.FamilyEd25519:
		key, ok := bytes.CutPrefix(spki, ed25519SPKIPrefix)
		return ok && len(key) == ed25519.PublicKeySize
	case hsm.FamilyRSA:
		key, ok := readSubjectPublicKey(spki, rsaAlgorithmID)
		return ok && isValidRSAPublicKey(key, keyType.Bits())
	case hsm.FamilyEC:
		point, ok := readSubjectPublicKey(spki, encodeAlgorithmID(string(ecPublicKeyOID)+oid))
		const uncompressedPrefix = 0x04 // precedes the two coordinates of an uncompressed point
		coordinateSize := (keyType.Bits() + 7) / 8
		return ok && len(point) == 1+2*coordinateSize && point[0] == uncompressedPrefix
	case hsm.FamilyMLDSA:
		key, ok := readSubjectPublicKey(spki, encodeAlgorithmID(oid))
		return ok && 8*len(key) == keyType.Bits() // for ML-DSA, Bits is the size of the public key
	}
	return false
}

// encodeAlgorithmID returns the DER AlgorithmIdentifier that consists of the given encoded object
// identifiers, which must be shorter than 128 bytes in total.
func encodeAlgorithmID(oids string) []byte {
	return append([]byte{derTagSequence, byte(len(oids))}, oids...)
}

// readSubjectPublicKey returns the bytes of the subjectPublicKey field of spki. It fails if spki is
// malformed, if its AlgorithmIdentifier is not exactly algorithmID, or if the key is empty.
func readSubjectPublicKey(spki, algorithmID []byte) (key []byte, ok bool) {
	fields, rest, ok := readDERElement(spki, derTagSequence)
	if !ok || len(rest) > 0 {
		return nil, false
	}
	fields, ok = bytes.CutPrefix(fields, algorithmID)
	if !ok {
		return nil, false
	}
	bitString, rest, ok := readDERElement(fields, derTagBitString)
	if !ok || len(rest) > 0 {
		return nil, false
	}
	// The first byte of a BIT STRING is its number of padding bits. A key has none.
	if len(bitString) < 2 || bitString[0] != 0 {
		return nil, false
	}
	return bitString[1:], true
}

// isValidRSAPublicKey reports whether in is a DER RSAPublicKey (RFC 8017) with an odd modulus of
// exactly the given number of bits, and a positive, odd exponent of at most 8 bytes. It tolerates
// leading zeros in the exponent.
func isValidRSAPublicKey(in []byte, bits int) bool {
	fields, rest, ok := readDERElement(in, derTagSequence)
	if !ok || len(rest) > 0 {
		return false
	}
	modulus, rest, ok := readDERElement(fields, derTagInteger)
	if !ok {
		return false
	}
	exponent, rest, ok := readDERElement(rest, derTagInteger)
	if !ok || len(rest) > 0 {
		return false
	}

	// A DER INTEGER is big-endian and signed. A modulus of the full size has its top bit set, so a
	// zero byte must precede it.
	const signBit, maxExponentBytes = 0x80, 8
	if len(modulus) != 1+bits/8 || modulus[0] != 0 || modulus[1]&signBit == 0 {
		return false
	}
	if len(exponent) == 0 || len(exponent) > maxExponentBytes || exponent[0]&signBit != 0 {
		return false
	}
	isOdd := func(integer []byte) bool { return integer[len(integer)-1]&1 == 1 }
	return isOdd(modulus) && isOdd(exponent)
}

// parseIdentityKey parses a public key that identifies a signer, such as a node or an operator. It
// must be the DER SubjectPublicKeyInfo of an Ed25519 or ECDSA P-256 key.
func parseIdentityKey(public []byte) (crypto.PublicKey, *Error) {
	if validatePublicKey(public, hsm.Ed25519) == nil {
		return ed25519.PublicKey(public[len(ed25519SPKIPrefix):]), nil
	}
	if validatePublicKey(public, hsm.ECDSAP256) == nil {
		const pointSize = 1 + 2*32 // an uncompressed point, with which the encoding ends
		point := public[len(public)-pointSize:]
		if key, err := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), point); err == nil {
			return key, nil
		}
	}
	return nil, refuse(BadRequest,
		"a node key or operator key must be Ed25519 or ECDSA P-256, encoded as DER SubjectPublicKeyInfo")
}

// validateIdentityKey checks that [parseIdentityKey] accepts public, and returns its fingerprint.
func validateIdentityKey(public []byte) (dkek.Fingerprint, *Error) {
	if _, err := parseIdentityKey(public); err != nil {
		return dkek.Fingerprint{}, err
	}
	return FingerprintOf(public), nil
}

// PublicIndex is an in-memory index of the public keys of all key versions in a [View], by the
// request that created each version.
//
// A node tags each key that it creates in its device with the ID of the request. When the node lists
// the device, it uses the index to find the key version for each tag. For that many lookups, building
// the index is faster than calling [View.VersionByRequest] for each one.
//
// The index keeps the view's storage from being garbage collected, so it should not be retained for
// longer than the view.
type PublicIndex struct {
	byRequest map[RequestID]int32 // positions in entries
	entries   []publicIndexEntry
}

// publicIndexEntry describes one key version in a PublicIndex.
type publicIndexEntry struct {
	ref VersionRef

	// publicKey is a DER SubjectPublicKeyInfo, or empty for a symmetric key. It may point into the
	// view's storage, and must not be modified.
	publicKey []byte
}

// PublicIndex builds a [PublicIndex] in a single pass over all versions.
func (v *View) PublicIndex() *PublicIndex {
	count := v.Count(TableVersions)
	index := &PublicIndex{
		byRequest: make(map[RequestID]int32, count),
		entries:   make([]publicIndexEntry, 0, count),
	}
	scratch := new(Version)
	for _, stored := range v.tables.scanFrom(TableVersions, byPrimaryKey, "" /* start */) {
		// borrow decodes the row into scratch without copying its byte slices. They point into the
		// view's storage, so the public key stays valid when scratch is reused.
		version := stored.borrow(scratch).(*Version)
		index.byRequest[version.Request] = int32(len(index.entries))
		index.entries = append(index.entries, publicIndexEntry{ref: version.Ref(), publicKey: version.Material.Public})
	}
	return index
}

// Match returns the version that the given request created, provided that its encoded public key
// ends with suffix. Comparing a suffix lets the caller omit the DER header. The boolean reports
// whether there is such a version.
func (x *PublicIndex) Match(request RequestID, suffix []byte) (VersionRef, bool) {
	if i, ok := x.byRequest[request]; ok && bytes.HasSuffix(x.entries[i].publicKey, suffix) {
		return x.entries[i].ref, true
	}
	return VersionRef{}, false
}

// KeyWeak is the command with which a node reports that its device has a flaw that makes the keys
// it generates guessable. It stores the reason in [Version.Weak] of each listed version, so that
// the record outlasts the device.
//
// The command fails unless every listed version originates in this device, according to the serial
// number in its [Material]. It skips versions that the device imported rather than generated, and
// those that are destroyed or already marked as weak.
type KeyWeak struct {
	Node   dkek.NodeID  `cbor:"1,keyasint"` // the proposing node
	Serial string       `cbor:"2,keyasint"` // serial number of the node's device
	Items  []VersionRef `cbor:"3,keyasint"` // versions to mark
	Reason string       `cbor:"4,keyasint"` // description of the flaw; must not be empty
}

// Kind implements [Body].
func (*KeyWeak) Kind() Kind { return KindKeyWeak }

// apply marks the versions, and adds an audit record for each one that it marks.
func (b *KeyWeak) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "malformed request: a reason is required to mark a key as weak")
	}
	if err := validateText("reason", b.Reason, MaxShortTextLen); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}

	for _, ref := range b.Items {
		version, ok := t.Version(ref.Key, ref.N)
		if !ok {
			return Value{}, refuse(NotFound, "version %d of key %v does not exist", ref.N, ref.Key)
		}
		if version.Material.Serial != b.Serial {
			return Value{}, refuse(NotAllowed, "%s was created in device %.64s, not in %.64s",
				t.versionNameOf(ref), version.Material.Serial, b.Serial)
		}
		if version.Weak != "" || version.Imported != nil || !version.State.Live() {
			continue // already marked, imported or destroyed
		}

		updated := *version
		updated.Weak = b.Reason
		t.putRow(&updated)
		t.audit("key weak", t.versionNameOf(ref), b.Reason, newAttrs("serial", b.Serial).with("reason", b.Reason))
	}
	return Value{}, nil
}
