package keytype

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"slices"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"
)

// This file extends the DER key encodings of crypto/x509 to the generic curves, which are those that the standard
// library does not implement: Brainpool, secp256k1 and P-192.

// p256Prefix is the part of a P-256 SubjectPublicKeyInfo that precedes the point. It enables a fast path, because
// operations on this curve are so fast that the overhead of encoding/asn1 is significant.
const p256Prefix = "\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01" +
	"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00"

// oidEC is id-ecPublicKey (RFC 5480) in DER.
var oidEC = oid(1, 2, 840, 10045, 2, 1)

// ParsePublic parses the SubjectPublicKeyInfo of a key of any type. It extends crypto/x509 to the generic curves.
// Do not use it for a key that authenticates a node, an operator or a login.
func ParsePublic(der []byte) (crypto.PublicKey, error) {
	if point, ok := bytes.CutPrefix(der, []byte(p256Prefix)); ok {
		if public, err := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), point); err == nil {
			return public, nil
		}
	}

	public, err := x509.ParsePKIXPublicKey(der)
	if err == nil {
		return public, nil
	}

	// Try the generic curves. A key has only one encoding, which ends with its point, so the curve is the one for
	// which encoding that point reproduces der.
	for _, t := range table {
		pointStart := len(der) - (1 + 2*t.Bits/8) // the point is 04 || X || Y
		if t.Generic && pointStart > 0 && bytes.Equal(der, t.publicKeyInfo(der[pointStart:])) {
			if public, err = ParsePoint(t.Curve, der[pointStart:]); err == nil {
				return public, nil
			}
		}
	}
	return nil, err
}

// MarshalPublic encodes a key as a SubjectPublicKeyInfo. It is the inverse of [ParsePublic].
func MarshalPublic(public crypto.PublicKey) ([]byte, error) {
	if p, ok := public.(*ecdsa.PublicKey); ok && p.Curve == elliptic.P256() {
		if point, err := p.Bytes(); err == nil {
			return slices.Concat([]byte(p256Prefix), point), nil
		}
	} else if ok && ByCurve(p.Curve).Generic {
		point, err := MarshalPoint(p)
		if err != nil {
			return nil, err
		}
		return ByCurve(p.Curve).publicKeyInfo(point), nil
	}
	return x509.MarshalPKIXPublicKey(public)
}

// publicKeyInfo returns the SubjectPublicKeyInfo of a point. The zero byte counts the BIT STRING's unused bits.
func (t Type) publicKeyInfo(point []byte) []byte {
	return derElement(asn1.SEQUENCE,
		derElement(asn1.SEQUENCE, oidEC, t.OID), derElement(asn1.BIT_STRING, []byte{0}, point))
}

// derElement returns a DER element with the concatenated content.
func derElement(tag asn1.Tag, content ...[]byte) []byte {
	var b cryptobyte.Builder
	b.AddASN1(tag, func(b *cryptobyte.Builder) { b.AddBytes(slices.Concat(content...)) })
	return b.BytesOrPanic() // cannot panic: the tags are valid constants
}

// FromPKCS8 returns the type of an EC key in PKCS #8 with a named curve. It does not read the private scalar.
func FromPKCS8(pkcs8 []byte) Type {
	t, _ := splitPKCS8(pkcs8)
	return t
}

// splitPKCS8 returns the type of an EC key in PKCS #8 and its ECPrivateKey (RFC 5915), which points into der.
func splitPKCS8(der cryptobyte.String) (Type, cryptobyte.String) {
	var info, algorithm, key cryptobyte.String
	wellFormed := der.ReadASN1(&info, asn1.SEQUENCE) && info.SkipASN1(asn1.INTEGER) &&
		info.ReadASN1(&algorithm, asn1.SEQUENCE) && info.ReadASN1(&key, asn1.OCTET_STRING)
	if curve, isEC := bytes.CutPrefix(algorithm, oidEC); wellFormed && isEC {
		return ByOID(curve), key
	}
	return Type{}, nil
}

// ParsePrivate extends x509.ParsePKCS8PrivateKey to the generic curves. Like that function, it ignores trailing data
// and the encoded public key. See [ParseScalar] for its timing.
func ParsePrivate(pkcs8 []byte) (any, error) {
	t, encoded := splitPKCS8(pkcs8)
	if !t.Generic {
		return x509.ParsePKCS8PrivateKey(pkcs8)
	}

	// Unlike encoding/asn1, cryptobyte makes no copies of the scalar.
	var fields, scalar cryptobyte.String
	var version int
	wellFormed := encoded.ReadASN1(&fields, asn1.SEQUENCE) && fields.ReadASN1Integer(&version) &&
		fields.ReadASN1(&scalar, asn1.OCTET_STRING)
	scalar = bytes.TrimLeft(scalar, "\x00") // some encoders add or omit leading zeros
	padded := make([]byte, t.Bits/8)
	defer clear(padded)
	if !wellFormed || version != 1 || len(scalar) > len(padded) {
		return nil, errInvalidPrivateKey
	}
	copy(padded[len(padded)-len(scalar):], scalar)
	key, err := ParseScalar(t.Curve, padded)
	if err != nil {
		return nil, err
	}
	return key, nil
}

// MarshalPrivate encodes a key in PKCS #8. It is the inverse of [ParsePrivate]. The caller must wipe the result.
func MarshalPrivate(private any) ([]byte, error) {
	key, ok := private.(*ecdsa.PrivateKey)
	if !ok || !ByCurve(key.Curve).Generic {
		return x509.MarshalPKCS8PrivateKey(private)
	}
	//lint:ignore SA1019 crypto/ecdsa has no other API for generic curves
	t, scalar := ByCurve(key.Curve), key.D
	point, err := MarshalPoint(&key.PublicKey)
	if err != nil || !t.inField(scalar) {
		return nil, errInvalidPrivateKey
	}

	// The scalar is written last, over a placeholder, so that no intermediate buffer holds a copy of it.
	placeholder := make([]byte, t.Bits/8)
	ecPrivateKey := derElement(asn1.SEQUENCE, derElement(asn1.INTEGER, []byte{1}), // RFC 5915, version 1
		derElement(asn1.OCTET_STRING, placeholder),
		derElement(asn1.Tag(1).ContextSpecific().Constructed(), derElement(asn1.BIT_STRING, []byte{0}, point)))
	der := derElement(asn1.SEQUENCE, derElement(asn1.INTEGER, []byte{0}), // PKCS #8, version 0
		derElement(asn1.SEQUENCE, oidEC, t.OID), derElement(asn1.OCTET_STRING, ecPrivateKey))
	offset := bytes.Index(der, placeholder)
	scalar.FillBytes(der[offset : offset+len(placeholder)])
	return der, nil
}
