package publickey

import (
	"bytes"
	"crypto/elliptic"
	"encoding/pem"
	"math/rand/v2"
	"os"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// forms are one key as openssl writes it.
type forms struct{ usual, compressed, hybrid, explicit, certificate []byte }

func samples(t testing.TB) (all []forms) {
	for _, curve := range keytype.Curves() {
		rest, err := os.ReadFile("testdata/" + curve.Params().Name + ".pem")
		if err != nil {
			t.Fatal(err)
		}
		next := func() []byte {
			var block *pem.Block
			block, rest = pem.Decode(rest)
			return block.Bytes
		}
		all = append(all, forms{next(), next(), next(), next(), next()})
	}
	return all
}

func TestEveryFormIsTheSameKey(t *testing.T) {
	for _, key := range samples(t) {
		for i, form := range [][]byte{key.usual, key.compressed, key.hybrid, key.explicit} {
			if got := NormaliseSPKI(form); !bytes.Equal(got, key.usual) || i > 0 && bytes.Equal(form, key.usual) {
				t.Errorf("form %d: %x gives %x, want %x", i, form, got, key.usual)
			}
		}
		c, err := ParseCertificate(key.certificate)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Contains(c.RawTBSCertificate, key.compressed) || !bytes.Equal(c.Raw, key.certificate) || !bytes.Equal(c.RawSubjectPublicKeyInfo, key.usual) {
			t.Errorf("the certificate has the key %x", c.RawSubjectPublicKeyInfo)
		}
		if err := c.CheckSignatureFrom(c); err != nil {
			t.Error(err)
		}
	}
}

// Only the version of the parameters, their seed and the key's own point say nothing about the curve.
func TestOtherNumbersAreAnotherCurve(t *testing.T) {
	explicit, p256 := samples(t)[slices.Index(keytype.Curves(), elliptic.P256())].explicit, keytype.ByName("ecdsa-p256").Curve.Params()
	minus3 := p256.P.Bytes()
	minus3[31] -= 3
	x := bytes.Index(explicit, p256.Gx.Bytes())
	places := []int{x - 1, x + 31, bytes.Index(explicit, p256.N.Bytes()) + 34} // the generator's sign and X, the cofactor
	for _, number := range [][]byte{p256.P.Bytes(), minus3, p256.B.Bytes(), p256.N.Bytes()} {
		places = append(places, bytes.Index(explicit, number)+31)
	}
	for _, at := range places {
		changed := bytes.Clone(explicit)
		if changed[at] ^= 1; !bytes.Equal(NormaliseSPKI(changed), changed) {
			t.Errorf("a key with another byte %d is taken for one of P-256", at)
		}
	}
}

func TestWrongPointsAreRefused(t *testing.T) {
	key, curve := samples(t)[slices.Index(keytype.Curves(), elliptic.P256())], keytype.ByName("ecdsa-p256").Curve
	mixed := key.hybrid[len(key.hybrid)-65:]
	for name, point := range map[string][]byte{
		"empty": nil, "infinity": {0}, "short": key.compressed[len(key.compressed)-33:][:32],
		"no Y fits":         slices.Concat([]byte{2}, make([]byte, 31), []byte{1}),
		"X is too large":    slices.Concat([]byte{2}, curve.Params().P.Bytes()),
		"sign and Y differ": slices.Concat([]byte{mixed[0] ^ 1}, mixed[1:]),
	} {
		if _, err := ParsePoint(curve, point); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
}

// readOrLeft checks that any input is left as it is, or becomes a key that package keytype reads.
func readOrLeft(t *testing.T, der []byte) {
	before := bytes.Clone(der)
	standard := NormaliseSPKI(der)
	if _, err := keytype.ParsePublic(standard); err != nil && !bytes.Equal(standard, der) || !bytes.Equal(NormaliseSPKI(standard), standard) {
		t.Errorf("%x gives %x: %v", der, standard, err)
	}
	if c, err := ParseCertificate(der); err == nil && !bytes.Equal(c.Raw, der) || !bytes.Equal(der, before) {
		t.Errorf("%x was changed", before)
	}
	for _, curve := range keytype.Curves() {
		if key, err := ParsePKCS11Point(curve, der); err == nil {
			if _, err := keytype.MarshalPoint(key); err != nil {
				t.Errorf("%x is accepted on %s: %v", der, curve.Params().Name, err)
			}
		}
	}
}

func TestDamagedKeysAreReadOrLeft(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, key := range samples(t) {
		for _, form := range slices.Repeat([][]byte{key.compressed, key.hybrid, key.explicit, key.certificate}, 50) {
			damaged := bytes.Clone(form)
			damaged[random.IntN(len(damaged))] ^= 1 << random.IntN(8)
			readOrLeft(t, damaged)
		}
	}
}

func FuzzPublicKeys(f *testing.F) {
	for _, key := range samples(f) {
		for _, form := range [][]byte{key.compressed, key.hybrid, key.explicit, key.certificate} {
			f.Add(form)
		}
	}
	f.Add(bytes.Repeat([]byte{compressed}, 33))
	f.Fuzz(readOrLeft)
}

// One plain point in 256 also reads as an OCTET STRING.
func TestAPointOfPKCS11IsPlainOrWrapped(t *testing.T) {
	curve := keytype.ByName("ecdsa-p256").Curve
	x := append([]byte{compressed, 63}, make([]byte, 31)...)
	key, err := ParsePoint(curve, x)
	for ; err != nil && x[32] < 255; key, err = ParsePoint(curve, x) {
		x[32]++
	}
	plain, err := key.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	for _, value := range [][]byte{plain, x, append([]byte{4, 65}, plain...), append([]byte{4, 33}, x...)} {
		if got, err := ParsePKCS11Point(curve, value); err != nil || !got.Equal(key) {
			t.Errorf("%x: %v", value, err)
		}
	}
}

func TestCompressedPointsKeepTheirSign(t *testing.T) {
	random := rand.NewChaCha8([32]byte{1})
	for _, curve := range keytype.Curves() {
		accepted, size := 0, (curve.Params().BitSize+7)/8
		for i := range byte(40) {
			point := make([]byte, 1+size)
			random.Read(point[2:])
			point[0] = compressed | i&1
			key, err := ParsePoint(curve, point)
			if err != nil {
				continue
			}
			accepted++
			full, err := keytype.MarshalPoint(key)
			if err != nil || !bytes.HasPrefix(full[1:], point[1:]) || full[2*size]&1 != i&1 {
				t.Errorf("%s: %x becomes %x: %v", curve.Params().Name, point, full, err)
			}
		}
		if accepted == 0 || accepted == 40 {
			t.Errorf("%s: %d of 40 X coordinates have a point, want about half", curve.Params().Name, accepted)
		}
	}
}
