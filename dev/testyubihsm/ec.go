package testyubihsm

import (
	"crypto/ecdsa"
	"crypto/rand"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// ecValueFields is the size of an EC key object, in field elements: the scalar and the two coordinates. The stand-in
// stores only the scalar, and pads it.
const ecValueFields = 3

func fieldSize(t keytype.Type) int { return (t.Bits + 7) / 8 }

// generateEC returns the value of a new EC key object.
func generateEC(t keytype.Type) []byte {
	one := big.NewInt(1)
	scalar, err := rand.Int(rand.Reader, new(big.Int).Sub(t.Curve.Params().N, one))
	if err != nil {
		panic(err)
	}
	value := make([]byte, ecValueFields*fieldSize(t))
	scalar.Add(scalar, one).FillBytes(value[:fieldSize(t)])
	return value
}

// signECDSA returns a signature in DER. The host has already truncated the digest, or padded it with leading zeros.
func (d *Device) signECDSA(id objectID, digest []byte) ([]byte, error) {
	key, err := privateKey[*ecdsa.PrivateKey](d, id, capSignECDSA)
	if err != nil {
		return nil, err
	}
	t := keytype.ByCurve(key.Curve)
	size := fieldSize(t)
	number := new(big.Int).SetBytes(digest[:min(len(digest), size)])
	number.Mod(number, t.Curve.Params().N)
	// crypto/ecdsa uses the leftmost bits of its input, which for P-521 are not a whole number of bytes.
	number.Lsh(number, uint(8*size-t.Bits))
	return ecdsa.SignASN1(rand.Reader, key, number.FillBytes(make([]byte, size)))
}

// deriveECDH returns the X coordinate of the shared point.
func (d *Device) deriveECDH(id objectID, point []byte) ([]byte, error) {
	key, err := privateKey[*ecdsa.PrivateKey](d, id, capDeriveECDH)
	if err != nil {
		return nil, err
	}
	peer, err := keytype.ParsePoint(key.Curve, point)
	if err != nil {
		return nil, err
	}
	//lint:ignore SA1019 crypto/ecdh supports only some of the device's curves
	x, _ := key.Curve.ScalarMult(peer.X, peer.Y, key.D.Bytes())
	return x.FillBytes(make([]byte, fieldSize(keytype.ByCurve(key.Curve)))), nil
}
