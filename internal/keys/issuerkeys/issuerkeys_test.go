package issuerkeys

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	random "math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testissuer"
)

func block(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

func set(keys ...string) string { return `{"keys":[` + strings.Join(keys, ",") + `]}` }

func TestEveryFormAndOrderGivesTheSameKeys(t *testing.T) {
	var issuers []*testissuer.Issuer
	for _, algorithm := range []string{"RS256", "ES256", "ES384", "EdDSA"} {
		issuers = append(issuers, testissuer.New(algorithm))
	}
	draw := random.New(random.NewPCG(1, 2))
	for range 50 {
		var want [][]byte
		text, entries := "", []string{`{"kty":"future"}`, `{"kty":"oct","k":"AAAA"}`}
		for range 1 + draw.IntN(6) {
			i := issuers[draw.IntN(len(issuers))]
			want, text, entries = append(want, i.SPKI()), text+string(i.PEM()), append(entries, i.JWK())
		}
		slices.SortFunc(want, bytes.Compare)
		want = slices.CompactFunc(want, bytes.Equal)
		for _, file := range []string{text, strings.ReplaceAll(text, "\n", "\r\n"), "\ufeff\n" + set(entries...)} {
			if got, err := Parse([]byte(file)); err != nil || !slices.EqualFunc(got, want, bytes.Equal) {
				t.Fatalf("%s: %x, %v", file, got, err)
			}
		}
	}
}

func TestWhichFilesOfKeysAreRead(t *testing.T) {
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	private, _ := x509.MarshalPKCS8PrivateKey(key)
	certificate, _ := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key)
	ofBits := func(bits int) string {
		n := new(big.Int).SetBit(big.NewInt(1), bits-1, 1)
		return block("RSA PUBLIC KEY", x509.MarshalPKCS1PublicKey(&rsa.PublicKey{N: n, E: 65537}))
	}
	jwk := testissuer.New("ES256").JWK()
	for i, row := range []struct{ file, refusal string }{
		{block("CERTIFICATE", certificate), ""},
		{ofBits(2048), ""},
		{ofBits(2047), "want RSA with 2048"},
		{ofBits(4097), "want RSA with 2048"},
		{ofBits(2048) + block("PRIVATE KEY", private), "block 2 is neither"},
		{block("RSA PUBLIC KEY", []byte{1}), "damaged"},
		{"", "want public keys"},
		{`{"jwks_uri":"https://issuer.test"}`, "not a JWK set"},
		{"\n{\"keys\": [\n{},]}", "JSON syntax error in line 3"},
		{`{"keys": [`, "JSON syntax error in line 1"},
		{set(strings.Replace(jwk, `"sig"`, `"enc"`, 1)), "no public key"},
		{set(`{"kty":"oct","k":"AAAA"}`), "no public key"},
		{set(slices.Repeat([]string{jwk}, MaxSet+1)...), "more than 100"},
	} {
		_, err := Parse([]byte(row.file))
		if (err == nil) != (row.refusal == "") || err != nil && !strings.Contains(err.Error(), row.refusal) {
			t.Errorf("row %d: %v, want %q", i, err, row.refusal)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, algorithm := range []string{"RS256", "ES256", "EdDSA"} {
		i := testissuer.New(algorithm)
		f.Add(i.PEM())
		f.Add(i.JWKS())
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		keys, err := Parse(bytes.Clone(content))
		if (err == nil) != (len(keys) > 0) {
			t.Fatalf("%d keys, %v", len(keys), err)
		}
		for _, key := range keys {
			if again, err := Parse([]byte(block("PUBLIC KEY", key))); err != nil || !bytes.Equal(again[0], key) {
				t.Fatalf("%x is read again as %x, %v", key, again, err)
			}
		}
	})
}
