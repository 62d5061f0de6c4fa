package keytype

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"slices"
	"strings"

	"filippo.io/mldsa"
	mldsax509 "filippo.io/mldsa/x509"
)

// All returns every type.
func All() []Type { return slices.Clone(table) }

func find(fits func(*Type) bool) Type {
	for i := range table {
		if fits(&table[i]) {
			return table[i]
		}
	}
	return Type{}
}

// Named returns the type with a name, which is an hsm.KeyType or a string.
func Named[Name ~string](name Name) Type {
	return find(func(t *Type) bool { return t.Name == string(name) })
}

// OfSize returns the type of a family that has a size in bits.
func OfSize[Family ~string](family Family, bits int) Type {
	return find(func(t *Type) bool { return t.Family == string(family) && t.Bits == bits })
}

// OfCurve returns the type of the keys on a curve.
func OfCurve(curve elliptic.Curve) Type {
	return find(func(t *Type) bool { return t.Curve != nil && t.Curve == curve })
}

// OfOID returns the type whose curve has an identifier, given in DER.
func OfOID(der []byte) Type {
	return find(func(t *Type) bool { return t.OID != nil && bytes.Equal(t.OID, der) })
}

// OfPublic returns the type of a public key.
func OfPublic(public crypto.PublicKey) Type {
	switch p := public.(type) {
	case *rsa.PublicKey:
		return OfSize(RSA, p.N.BitLen())
	case *ecdsa.PublicKey:
		return OfCurve(p.Curve)
	case ed25519.PublicKey:
		return OfSize(Ed25519, 8*ed25519.PublicKeySize)
	case *mldsa.PublicKey:
		return OfParameters(p.Parameters())
	}
	return Type{}
}

// OfParameters returns the type of the keys of one of ML-DSA's parameter sets.
func OfParameters(parameters mldsa.Parameters) Type {
	return find(func(t *Type) bool { return t.Family == MLDSA && t.Parameters == parameters })
}

// IsHMACHash reports whether HMAC keys are used with a hash. Each key takes each of these hashes.
func IsHMACHash(hash crypto.Hash) bool {
	return find(func(t *Type) bool { return t.Family == HMAC && t.Hash == hash }).Name != ""
}

// Symmetric reports whether keys of this type have no public key.
func (t Type) Symmetric() bool { return t.Family == AES || t.Family == HMAC }

// SignsMessages reports whether keys of this type sign a message itself, and not its digest.
func (t Type) SignsMessages() bool { return t.Family == Ed25519 || t.Family == MLDSA }

// p256Prefix is a SubjectPublicKeyInfo of P-256 up to the point. Operations on this curve are so fast that the
// time of encoding/asn1 counts.
const p256Prefix = "\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01" +
	"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00"

// ParsePublic reads the SubjectPublicKeyInfo of a key of any type. crypto/x509 lacks ML-DSA.
func ParsePublic(der []byte) (crypto.PublicKey, error) {
	if point, ok := bytes.CutPrefix(der, []byte(p256Prefix)); ok {
		if public, err := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), point); err == nil {
			return public, nil
		}
	}
	if len(der) < mldsa.MLDSA44PublicKeySize { // spares other keys a second parse
		return x509.ParsePKIXPublicKey(der)
	}
	public, err := mldsax509.ParsePKIXPublicKey(der)
	if err != nil {
		return nil, err
	}
	return public, nil
}

// MarshalPublic reverses ParsePublic.
func MarshalPublic(public crypto.PublicKey) ([]byte, error) {
	if p, ok := public.(*ecdsa.PublicKey); ok && p.Curve == elliptic.P256() {
		if point, err := p.Bytes(); err == nil {
			return slices.Concat([]byte(p256Prefix), point), nil
		}
	}
	return mldsax509.MarshalPKIXPublicKey(public)
}

// SamePublic compares two public keys, either of which may be nil.
func SamePublic(a, b crypto.PublicKey) bool {
	if a == nil || b == nil {
		return a == nil && b == nil
	}
	key, ok := a.(interface{ Equal(crypto.PublicKey) bool })
	return ok && key.Equal(b)
}

// HasPrivateCurve reports whether the type is of the family EC, and not PublicOnly.
func (t Type) HasPrivateCurve() bool { return t.Curve != nil && !t.PublicOnly }

// Curves returns the curves of all types.
func Curves() []elliptic.Curve { return curves(func(t Type) bool { return t.Curve != nil }) }

// PrivateCurves returns the curves of the types that are not PublicOnly.
func PrivateCurves() []elliptic.Curve { return curves(Type.HasPrivateCurve) }

func curves(wanted func(Type) bool) []elliptic.Curve {
	var list []elliptic.Curve
	for _, t := range table {
		if wanted(t) {
			list = append(list, t.Curve)
		}
	}
	return list
}

// CurveNames lists two or more curves for a message: "P-256, P-384 or P-521", with "or" as the conjunction.
func CurveNames(curves []elliptic.Curve, conjunction string) string {
	names := make([]string, len(curves))
	for i, curve := range curves {
		names[i] = curve.Params().Name
	}
	last := len(names) - 1
	return strings.Join(names[:last], ", ") + " " + conjunction + " " + names[last]
}
