package keytype_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/fips140"
	"crypto/rand"
	"math/big"
	"os"
	"os/exec"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

//lint:file-ignore SA1019 these tests construct invalid keys

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func fill(row keytype.Type, n *big.Int) []byte { return n.FillBytes(make([]byte, (row.Bits+7)/8)) }

// keyOne returns the key with the scalar 1, whose point is the generator.
func keyOne(row keytype.Type) *ecdsa.PrivateKey {
	c := row.Curve.Params()
	return &ecdsa.PrivateKey{PublicKey: ecdsa.PublicKey{Curve: row.Curve, X: c.Gx, Y: c.Gy}, D: big.NewInt(1)}
}

func TestInvalidPointsAreRejected(t *testing.T) {
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		c, zero, x := row.Curve.Params(), new(big.Int), big.NewInt(1)
		for row.Y(x) == nil {
			x.Add(x, big.NewInt(1))
		}
		y, unreduced := row.Y(x), new(big.Int).Add(x, c.P)
		encode := func(x, y *big.Int) []byte { return slices.Concat([]byte{4}, fill(row, x), fill(row, y)) }
		valid := encode(x, y)
		prefix := bytes.TrimSuffix(must(keytype.MarshalPublic(must(keytype.ParsePoint(row.Curve, valid)))), valid)
		for name, point := range map[string][]byte{
			"empty": nil, "infinity": {0}, "(0, 0)": encode(zero, zero), "(p, p)": encode(c.P, c.P),
			"x + p": encode(unreduced, y), "off the curve": encode(x, c.Gy), "short": valid[:len(valid)-1],
			"long": append(encode(x, y), 0), "compressed": append([]byte{2}, fill(row, x)...),
		} {
			if _, err := keytype.ParsePoint(row.Curve, point); err == nil {
				t.Errorf("ParsePoint accepts %s", name)
			}
			if key, err := keytype.ParsePublic(slices.Concat(prefix, point)); err == nil || key != nil {
				t.Errorf("ParsePublic accepts %s", name)
			}
		}
		huge := new(big.Int).Add(x, new(big.Int).Lsh(c.P, 64))
		for _, x := range []*big.Int{nil, unreduced, huge, new(big.Int).Sub(x, c.P)} {
			if _, err := keytype.MarshalPublic(&ecdsa.PublicKey{Curve: row.Curve, X: x, Y: y}); err == nil {
				t.Errorf("MarshalPublic accepts x = %v", x)
			}
			if row.Y(x) != nil {
				t.Errorf("Y accepts x = %v", x)
			}
		}
	})
}

func TestInvalidScalarsAreRejected(t *testing.T) {
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		order := fill(row, row.Curve.Params().N)
		for _, scalar := range [][]byte{nil, {1}, fill(row, new(big.Int)), order, bytes.Repeat([]byte{1}, 1000)} {
			if _, err := keytype.ParseScalar(row.Curve, scalar); err == nil {
				t.Errorf("ParseScalar accepts %x", scalar)
			}
		}
	})
}

// Verification computes u1*G + u2*Q. The first term, or the sum, can be the point at infinity.
func TestVerificationAtInfinity(t *testing.T) {
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		key, one, order := keyOne(row), big.NewInt(1), row.Curve.Params().N
		signature := must(ecdsa.SignASN1(rand.Reader, key, make([]byte, 32)))
		for _, digest := range [][]byte{make([]byte, 32), fill(row, order)} {
			if !ecdsa.VerifyASN1(&key.PublicKey, digest, signature) {
				t.Errorf("the signature of the digest %x is rejected", digest)
			}
		}
		// With Q = G and r = s = 1, these digests make the two terms opposite and equal.
		for _, digest := range []*big.Int{new(big.Int).Sub(order, one), one} {
			if ecdsa.Verify(&key.PublicKey, fill(row, digest), one, one) {
				t.Errorf("a forged signature of %x is accepted", digest)
			}
		}
	})
}

func TestFIPSOnlyRejectsGenericCurves(t *testing.T) {
	testtier.Long(t)
	if !fips140.Enforced() {
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), "GODEBUG=fips140=only")
		if out, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		if _, err := keytype.ParsePublic(must(keytype.MarshalPublic(keyOne(row).Public()))); err == nil {
			t.Error("ParsePublic returns a key with which crypto/ecdsa panics")
		}
		if _, err := keytype.ParsePrivate(must(keytype.MarshalPrivate(keyOne(row)))); err == nil {
			t.Error("ParsePrivate returns a key with which crypto/ecdsa panics")
		}
	})
}

func BenchmarkVerify(b *testing.B) {
	for _, curve := range keytype.Curves() {
		b.Run(curve.Params().Name, func(b *testing.B) {
			key, digest := must(ecdsa.GenerateKey(curve, rand.Reader)), bytes.Repeat([]byte{0xA5}, 32)
			signature := must(ecdsa.SignASN1(rand.Reader, key, digest))
			for b.Loop() {
				if !ecdsa.VerifyASN1(&key.PublicKey, digest, signature) {
					b.Fatal("the signature is rejected")
				}
			}
		})
	}
}
