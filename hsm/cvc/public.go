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

// Object identifiers of the signatures, DER contents: id-TA-RSA-v1-5-SHA-256 and
// id-TA-ECDSA-SHA-256 of TR-03110.
const (
	oidRSA   = "\x04\x00\x7F\x00\x07\x02\x02\x02\x01\x02"
	oidECDSA = "\x04\x00\x7F\x00\x07\x02\x02\x02\x02\x03"
	// Every identifier of a family is accepted: the hash and padding of a signature say
	// nothing about the key.
	oidRSAFamily   = "\x04\x00\x7F\x00\x07\x02\x02\x02\x01"
	oidECDSAFamily = "\x04\x00\x7F\x00\x07\x02\x02\x02\x02"
)

// Tags in a public key.
const (
	tagOID      = 0x06
	tagBits     = 0x02 // size of a modulus, in a command that makes a key
	tagPrime    = 0x81 // prime of the field; for RSA the modulus
	tagA        = 0x82 // for RSA the public exponent
	tagB        = 0x83
	tagBase     = 0x84 // 04 || X || Y
	tagOrder    = 0x85
	tagPoint    = 0x86 // the public point, 04 || X || Y
	tagCofactor = 0x87 // the cofactor
)

// omitsCurve reports whether a public key has a point, and no field to which it belongs.
func omitsCurve(value []byte) bool {
	fields, err := Split(value)
	_, hasPoint := Find(fields, tagPoint)
	_, hasPrime := Find(fields, tagPrime)
	return err == nil && hasPoint && !hasPrime
}

// ParsePublic reads the contents of a public key (tag 7F49): *rsa.PublicKey, or
// *ecdsa.PublicKey with all domain parameters.
func ParsePublic(value []byte) (crypto.PublicKey, error) {
	fields, err := Split(value)
	if err != nil {
		return nil, err
	}
	if oid, _ := Find(fields, tagOID); bytes.HasPrefix(oid, []byte(oidRSAFamily)) {
		return parseRSA(fields)
	} else if !bytes.HasPrefix(oid, []byte(oidECDSAFamily)) {
		return nil, fmt.Errorf("%w: algorithm %X", ErrMalformed, oid)
	}
	curve, err := findCurve(fields)
	if err != nil {
		return nil, err
	}
	point, _ := Find(fields, tagPoint)
	return ParsePoint(curve, point)
}

func parseRSA(fields []Element) (crypto.PublicKey, error) {
	modulus, _ := Find(fields, tagPrime)
	exponent, _ := Find(fields, tagA)
	n, e := new(big.Int).SetBytes(modulus), new(big.Int).SetBytes(exponent)
	bits := n.BitLen()
	if bits < 1024 || bits > 4096 || bits%8 != 0 {
		return nil, fmt.Errorf("%w: a modulus of %d bits", ErrUnsupported, bits)
	}
	if n.Bit(0) == 0 {
		return nil, fmt.Errorf("%w: an even modulus", ErrMalformed)
	}
	if e.BitLen() < 2 || e.BitLen() > 31 || e.Bit(0) == 0 {
		return nil, fmt.Errorf("%w: public exponent", ErrMalformed)
	}
	return &rsa.PublicKey{N: n, E: int(e.Int64())}, nil
}

// ParseRequestedRSA returns the size in bits of the RSA key that a command requests. It
// refuses a public exponent other than 65537.
func ParseRequestedRSA(value []byte) (bits int, err error) {
	fields, err := Split(value)
	if err != nil {
		return 0, err
	}
	oid, _ := Find(fields, tagOID)
	size, _ := Find(fields, tagBits)
	exponent, found := Find(fields, tagA)
	if !bytes.HasPrefix(oid, []byte(oidRSAFamily)) || len(size) < 1 || len(size) > 3 || found && new(big.Int).SetBytes(exponent).Cmp(big.NewInt(65537)) != 0 {
		return 0, fmt.Errorf("%w: not a request for an RSA key with the exponent 65537", ErrMalformed)
	}
	return int(new(big.Int).SetBytes(size).Int64()), nil
}

// ParseRequestedCurve returns the curve of the key that a command requests.
func ParseRequestedCurve(value []byte) (elliptic.Curve, error) {
	fields, err := Split(value)
	if err != nil {
		return nil, err
	}
	if oid, _ := Find(fields, tagOID); !bytes.HasPrefix(oid, []byte(oidECDSAFamily)) {
		return nil, fmt.Errorf("%w: algorithm %X", ErrMalformed, oid)
	}
	return findCurve(fields)
}

// RequestRSA returns the contents of a public key (tag 7F49) that requests an RSA key of
// this size from a card, with the public exponent 65537.
func RequestRSA(bits int) []byte {
	out := Append(nil, tagOID, []byte(oidRSA))
	out = Append(out, tagA, []byte{1, 0, 1})
	return Append(out, tagBits, []byte{byte(bits >> 8), byte(bits)})
}

// RequestCurve does the same for a key on a curve.
func RequestCurve(curve elliptic.Curve) []byte {
	d := domainParamsOf(curve)
	out := d.appendTo(Append(nil, tagOID, []byte(oidECDSA)))
	return Append(out, tagCofactor, []byte{1})
}

// marshalPublic returns the contents of a public key.
func marshalPublic(key crypto.PublicKey, withCurve bool) ([]byte, error) {
	switch p := key.(type) {
	case *rsa.PublicKey:
		out := Append(nil, tagOID, []byte(oidRSA))
		out = Append(out, tagPrime, p.N.Bytes())
		return Append(out, tagA, big.NewInt(int64(p.E)).Bytes()), nil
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
	return nil, fmt.Errorf("cvc: no certificate for a %T", key)
}
