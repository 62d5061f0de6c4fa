package cvc

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"fmt"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// P192 is NIST P-192 (FIPS 186-4), which crypto/elliptic lacks. Its arithmetic is not
// constant time: use it only for public keys.
var P192 = func() elliptic.Curve { return keytype.P192 }

// domain has a curve's parameters, each as long as the field; only the order has its own length.
type domain struct{ p, a, b, base, order []byte }

func domainOf(curve elliptic.Curve) domain {
	c := curve.Params()
	fill := func(n *big.Int) []byte { return n.FillBytes(make([]byte, (c.BitSize+7)/8)) }
	return domain{
		p: fill(c.P), a: fill(new(big.Int).Sub(c.P, big.NewInt(3))), b: fill(c.B),
		base: append(append([]byte{4}, fill(c.Gx)...), fill(c.Gy)...), order: fill(c.N),
	}
}

func (d domain) append(out []byte) []byte {
	for i, field := range [][]byte{d.p, d.a, d.b, d.base, d.order} {
		out = Append(out, tagPrime+uint32(i), field)
	}
	return out
}

// findCurve returns the curve whose parameters are all among fields.
func findCurve(fields []Element) (elliptic.Curve, error) {
	// Leading zeros do not count: a number may have a sign byte, as an INTEGER does,
	// or fill the field.
	trimmed := func(b []byte) []byte { return bytes.TrimLeft(b, "\x00") }
	var given [5][]byte
	for i := range given {
		value, _ := Find(fields, tagPrime+uint32(i))
		given[i] = trimmed(value)
	}
	for _, curve := range keytype.Curves() {
		d := domainOf(curve)
		if !bytes.Equal(given[0], trimmed(d.p)) {
			continue
		}
		for i, want := range [][]byte{d.p, d.a, d.b, d.base, d.order} {
			if !bytes.Equal(given[i], trimmed(want)) {
				return nil, fmt.Errorf("%w: the field is that of %s, but other parameters are not", ErrMalformed, curve.Params().Name)
			}
		}
		return curve, nil
	}
	return nil, fmt.Errorf("%w: an unknown curve: only %s", ErrUnsupported, keytype.CurveNames(keytype.Curves(), "and"))
}

// ParsePoint reads a public point, 04 || X || Y, on a curve that this package supports.
func ParsePoint(curve elliptic.Curve, point []byte) (*ecdsa.PublicKey, error) {
	if !keytype.OfCurve(curve).PublicOnly {
		key, err := ecdsa.ParseUncompressedPublicKey(curve, point)
		if err != nil {
			return nil, fmt.Errorf("%w: the point is not on %s", ErrMalformed, curve.Params().Name)
		}
		return key, nil
	}
	c := curve.Params()
	size := c.BitSize / 8
	if len(point) != 1+2*size || point[0] != 4 {
		return nil, fmt.Errorf("%w: not an uncompressed point of %s", ErrMalformed, c.Name)
	}
	x, y := new(big.Int).SetBytes(point[1:1+size]), new(big.Int).SetBytes(point[1+size:])
	// y^2 = x^3 - 3x + b; the cofactor is 1.
	right := new(big.Int).Exp(x, big.NewInt(3), c.P)
	right.Sub(right, new(big.Int).Mul(x, big.NewInt(3))).Add(right, c.B).Mod(right, c.P)
	if x.Cmp(c.P) >= 0 || y.Cmp(c.P) >= 0 || new(big.Int).Exp(y, big.NewInt(2), c.P).Cmp(right) != 0 {
		return nil, fmt.Errorf("%w: the point is not on %s", ErrMalformed, c.Name)
	}
	//lint:ignore SA1019 crypto/ecdsa has no other API for P-192
	return &ecdsa.PublicKey{Curve: curve, X: x, Y: y}, nil
}

// Point returns a public key's point, 04 || X || Y.
func Point(key *ecdsa.PublicKey) ([]byte, error) {
	if !keytype.OfCurve(key.Curve).PublicOnly {
		return key.Bytes()
	}
	size := key.Curve.Params().BitSize / 8
	out := make([]byte, 1+2*size)
	out[0] = 4
	//lint:ignore SA1019 crypto/ecdsa has no other API for P-192
	key.X.FillBytes(out[1 : 1+size])
	//lint:ignore SA1019 crypto/ecdsa has no other API for P-192
	key.Y.FillBytes(out[1+size:])
	return out, nil
}
