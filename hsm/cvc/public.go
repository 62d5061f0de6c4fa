package cvc

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rsa"
	"fmt"
	"math/big"
)

// The object identifiers of the signature algorithms id-TA-RSA-v1-5-SHA-256 and id-TA-ECDSA-SHA-256
// (TR-03110), in DER without the tag and length.
const (
	oidRSA   = "\x04\x00\x7F\x00\x07\x02\x02\x02\x01\x02"
	oidECDSA = "\x04\x00\x7F\x00\x07\x02\x02\x02\x02\x03"
	// A public key may have any identifier with one of these prefixes. The last arc selects the hash and
	// padding of signatures, which do not affect the key.
	oidRSAFamily   = "\x04\x00\x7F\x00\x07\x02\x02\x02\x01"
	oidECDSAFamily = "\x04\x00\x7F\x00\x07\x02\x02\x02\x02"
)

// A public key is a sequence of tag-length-value elements with these tags. RSA and EC keys use 81 and 82 differently.
const (
	tagOID = 0x06

	tagBits     = 0x02 // the modulus size, in a key generation command
	tagModulus  = 0x81
	tagExponent = 0x82

	tagPrime    = 0x81 // the prime of the curve's field; a, b, the generator and its order have the next four tags
	tagPoint    = 0x86 // the public point, 04 || X || Y
	tagCofactor = 0x87
)

// omitsCurve reports whether an encoded public key has a point, but no prime that identifies its curve.
func omitsCurve(value []byte) bool {
	fields, err := Split(value)
	_, hasPoint := Find(fields, tagPoint)
	_, hasPrime := Find(fields, tagPrime)
	return err == nil && hasPoint && !hasPrime
}

// ParsePublic parses the contents of a public key element (tag 7F49), and returns an *rsa.PublicKey or
// *ecdsa.PublicKey. An EC key must include its domain parameters.
func ParsePublic(value []byte) (crypto.PublicKey, error) {
	fields, err := Split(value)
	if err != nil {
		return nil, err
	}
	if oid, _ := Find(fields, tagOID); bytes.HasPrefix(oid, []byte(oidRSAFamily)) {
		return parseRSA(fields)
	} else if !bytes.HasPrefix(oid, []byte(oidECDSAFamily)) {
		return nil, fmt.Errorf("%w: unexpected key algorithm %X", ErrMalformed, oid)
	}
	curve, err := findCurve(fields)
	if err != nil {
		return nil, err
	}
	point, _ := Find(fields, tagPoint)
	return ParsePoint(curve, point)
}

func parseRSA(fields []Element) (crypto.PublicKey, error) {
	modulus, _ := Find(fields, tagModulus)
	exponent, _ := Find(fields, tagExponent)
	n, e := new(big.Int).SetBytes(modulus), new(big.Int).SetBytes(exponent)
	bits := n.BitLen()
	if bits < 1024 || bits > 4096 || bits%8 != 0 {
		return nil, fmt.Errorf("%w: the RSA modulus has %d bits, but must have 1024 to 4096, in whole bytes",
			ErrUnsupported, bits)
	}
	if n.Bit(0) == 0 {
		return nil, fmt.Errorf("%w: the RSA modulus is even", ErrMalformed)
	}
	if e.BitLen() < 2 || e.BitLen() > 31 || e.Bit(0) == 0 { // e must be odd, at least 3, and fit in an int32
		return nil, fmt.Errorf("%w: invalid RSA public exponent", ErrMalformed)
	}
	return &rsa.PublicKey{N: n, E: int(e.Int64())}, nil
}

// ParseRequestedRSA returns the size in bits of the RSA key that a key generation command requests. It is
// the inverse of [RequestRSA], and rejects a public exponent other than 65537.
func ParseRequestedRSA(value []byte) (bits int, err error) {
	fields, err := Split(value)
	if err != nil {
		return 0, err
	}
	oid, _ := Find(fields, tagOID)
	size, _ := Find(fields, tagBits)
	exponent, found := Find(fields, tagExponent)
	wellFormed := bytes.HasPrefix(oid, []byte(oidRSAFamily)) && len(size) >= 1 && len(size) <= 3
	if !wellFormed || (found && new(big.Int).SetBytes(exponent).Cmp(big.NewInt(65537)) != 0) {
		return 0, fmt.Errorf("%w: the request must be for an RSA key with the exponent 65537", ErrMalformed)
	}
	return int(new(big.Int).SetBytes(size).Int64()), nil
}

// ParseRequestedCurve returns the curve that a key generation command requests. It is the inverse of [RequestCurve].
func ParseRequestedCurve(value []byte) (elliptic.Curve, error) {
	fields, err := Split(value)
	if err != nil {
		return nil, err
	}
	if oid, _ := Find(fields, tagOID); !bytes.HasPrefix(oid, []byte(oidECDSAFamily)) {
		return nil, fmt.Errorf("%w: unexpected key algorithm %X", ErrMalformed, oid)
	}
	return findCurve(fields)
}

// RequestRSA returns the contents of a public key (tag 7F49) that requests an RSA key of
// this size from a card, with the public exponent 65537.
func RequestRSA(bits int) []byte {
	out := Append(nil, tagOID, []byte(oidRSA))
	out = Append(out, tagExponent, []byte{1, 0, 1}) // 65537
	return Append(out, tagBits, []byte{byte(bits >> 8), byte(bits)})
}

// RequestCurve returns the contents of a public key (tag 7F49) that requests a key on curve from a card.
func RequestCurve(curve elliptic.Curve) []byte {
	d := domainParamsOf(curve)
	out := d.appendTo(Append(nil, tagOID, []byte(oidECDSA)))
	return Append(out, tagCofactor, []byte{1})
}

// marshalPublic encodes the contents of a public key element. If withCurve is true, an EC key includes
// its domain parameters.
func marshalPublic(key crypto.PublicKey, withCurve bool) ([]byte, error) {
	switch p := key.(type) {
	case *rsa.PublicKey:
		out := Append(nil, tagOID, []byte(oidRSA))
		out = Append(out, tagModulus, p.N.Bytes())
		return Append(out, tagExponent, big.NewInt(int64(p.E)).Bytes()), nil
	case *ecdsa.PublicKey:
		point, err := Point(p)
		if err != nil {
			return nil, err
		}
		if !withCurve {
			return Append(Append(nil, tagOID, []byte(oidECDSA)), tagPoint, point), nil
		}
		d := domainParamsOf(p.Curve)
		out := d.appendTo(Append(nil, tagOID, []byte(oidECDSA)))
		out = Append(out, tagPoint, point)
		return Append(out, tagCofactor, []byte{1}), nil
	}
	return nil, fmt.Errorf("cvc: cannot create a certificate for a key of type %T", key)
}
