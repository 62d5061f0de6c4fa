package keytype_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha512"
	"encoding/asn1"
	"math/big"
	mathrand "math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

func TestGenericCurvesAgreeWithOpenSSL(t *testing.T) {
	testtier.Programs(t, "openssl")
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		dir, name := t.TempDir(), keytypetest.OpenSSLName(row)
		openssl := func(input []byte, args ...string) []byte {
			t.Helper()
			cmd := exec.Command("openssl", args...)
			cmd.Stdin, cmd.Stderr = bytes.NewReader(input), t.Output()
			out, err := cmd.Output()
			if err != nil {
				t.Fatalf("openssl %v: %v", args, err)
			}
			return out
		}
		file := func(name string, content []byte) string {
			if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
				t.Fatal(err)
			}
			return filepath.Join(dir, name)
		}

		var domain struct {
			Version int
			Field   struct {
				Type  asn1.ObjectIdentifier
				Prime *big.Int
			}
			Curve           struct{ A, B []byte }
			Generator       []byte
			Order, Cofactor *big.Int
		}
		explicit := openssl(nil, "ecparam", "-name", name, "-param_enc", "explicit", "-outform", "DER")
		must(asn1.Unmarshal(explicit, &domain))
		a, b := row.Coefficients()
		sec1 := openssl(nil, "ecparam", "-name", name, "-genkey", "-noout")
		private := openssl(sec1, "pkcs8", "-topk8", "-nocrypt", "-outform", "DER")
		public := openssl(sec1, "pkey", "-pubout", "-outform", "DER")
		key := must(keytype.ParsePrivate(private)).(*ecdsa.PrivateKey)
		for what, pair := range map[string][2][]byte{
			"p":           {row.Curve.Params().P.Bytes(), domain.Field.Prime.Bytes()},
			"a":           {fill(row, a), domain.Curve.A},
			"b":           {fill(row, b), domain.Curve.B},
			"generator":   {must(keytype.MarshalPoint(&keyOne(row).PublicKey)), domain.Generator},
			"order":       {row.Curve.Params().N.Bytes(), domain.Order.Bytes()},
			"cofactor":    {{1}, domain.Cofactor.Bytes()},
			"private key": {must(keytype.MarshalPrivate(key)), private},
			"public key":  {must(keytype.MarshalPublic(key.Public())), public},
		} {
			if !bytes.Equal(pair[0], pair[1]) {
				t.Errorf("%s differs from that of OpenSSL", what)
			}
		}

		message := []byte("a message")
		digest := sha512.Sum512(message)
		theirs := openssl(message, "dgst", "-sha512", "-sign", file("private", sec1))
		if !ecdsa.VerifyASN1(must(keytype.ParsePublic(public)).(*ecdsa.PublicKey), digest[:], theirs) {
			t.Error("the signature of OpenSSL is rejected")
		}
		ours := file("signature", must(ecdsa.SignASN1(rand.Reader, key, digest[:])))
		openssl(message, "dgst", "-sha512", "-keyform", "DER", "-verify", file("public", public), "-signature", ours)
	})
}

// Keys survive encoding, also with leading zeros in the scalar. No truncated encoding is accepted, and no public key
// with a changed bit.
func TestGenericKeysRoundTrip(t *testing.T) {
	random := mathrand.NewChaCha8([32]byte{1})
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		for _, zeros := range []int{0, 1, 20} {
			scalar := make([]byte, row.Bits/8)
			random.Read(scalar[zeros:])
			scalar[0] &= 0x7F // below the order
			key := must(keytype.ParseScalar(row.Curve, scalar))
			private, public := must(keytype.MarshalPrivate(key)), must(keytype.MarshalPublic(key.Public()))
			padded := append(bytes.Clone(private), 0, 0) // as SoftHSM2 wraps it
			if !key.Equal(must(keytype.ParsePrivate(padded))) ||
				!key.PublicKey.Equal(must(keytype.ParsePublic(public))) {
				t.Error("another key was decoded")
			}
			for n := range private {
				if _, err := keytype.ParsePrivate(private[:n]); err == nil {
					t.Errorf("%d bytes of a private key are accepted", n)
				}
			}
			for i := range public {
				changed := bytes.Clone(public)
				changed[i] ^= 1 << (random.Uint64() % 8)
				if _, err := keytype.ParsePublic(changed); err == nil {
					t.Errorf("%x is accepted", changed)
				}
			}
		}
	})
}

// A generic key that is accepted can be encoded again, and can be used without a panic.
func FuzzParseGenericKey(f *testing.F) {
	for _, row := range keytype.All() {
		if row.Generic {
			f.Add(must(keytype.MarshalPrivate(keyOne(row))))
			f.Add(must(keytype.MarshalPublic(keyOne(row).Public())))
		}
	}
	f.Fuzz(func(t *testing.T, der []byte) {
		if public, err := keytype.ParsePublic(der); err == nil && keytype.FromPublicKey(public).Generic {
			if !bytes.Equal(must(keytype.MarshalPublic(public)), der) {
				t.Error("a public key has two encodings")
			}
			ecdsa.Verify(public.(*ecdsa.PublicKey), []byte{0}, big.NewInt(1), big.NewInt(1))
		}
		private, _ := keytype.ParsePrivate(der)
		if key, ok := private.(*ecdsa.PrivateKey); ok && keytype.ByCurve(key.Curve).Generic {
			if keytype.FromPKCS8(der).Curve != key.Curve {
				t.Error("OfPrivate reports another curve")
			}
			if !key.Equal(must(keytype.ParsePrivate(must(keytype.MarshalPrivate(key))))) {
				t.Error("another key was decoded")
			}
		}
	})
}
