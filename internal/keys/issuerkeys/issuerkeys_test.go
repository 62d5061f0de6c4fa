package issuerkeys

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/big"
	random "math/rand/v2"
	"slices"
	"strings"
	"testing"
	"unicode"

	"github.com/keycustodian/keycustodian/dev/testissuer"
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
			if got, _, err := Parse([]byte(file)); err != nil || !slices.EqualFunc(got, want, bytes.Equal) {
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
		{ofBits(2047), "must be RSA with 2048"},
		{ofBits(4097), "must be RSA with 2048"},
		{ofBits(2048) + block("PRIVATE KEY", private), "block 2 is neither"},
		{block("RSA PUBLIC KEY", []byte{1}), "damaged"},
		{"", "expected public keys"},
		{`{"jwks_uri":"https://issuer.test"}`, "not a JWK set"},
		{"\n{\"keys\": [\n{},]}", "JSON syntax error in line 3"},
		{`{"keys": [`, "JSON syntax error in line 1"},
		{set(strings.Replace(jwk, `"sig"`, `"enc"`, 1)), "no public key"},
		{set(`{"kty":"oct","k":"AAAA"}`), "no public key"},
		{set(slices.Repeat([]string{jwk}, MaxSet+1)...), "more than 100"},
	} {
		_, _, err := Parse([]byte(row.file))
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
		keys, _, err := Parse(bytes.Clone(content))
		if (err == nil) != (len(keys) > 0) {
			t.Fatalf("%d keys, %v", len(keys), err)
		}
		for _, key := range keys {
			if again, _, err := Parse([]byte(block("PUBLIC KEY", key))); err != nil || !bytes.Equal(again[0], key) {
				t.Fatalf("%x is read again as %x, %v", key, again, err)
			}
		}
	})
}

func TestKeysAreReadAsIssuersPublishThem(t *testing.T) {
	std := base64.StdEncoding.EncodeToString
	modulus := bytes.Repeat([]byte{0xfb}, 256)
	ofRSA := &rsa.PublicKey{N: new(big.Int).SetBytes(modulus), E: 65537}
	plain := `"kty":"RSA","e":"AQAB","n":"` + base64.RawURLEncoding.EncodeToString(modulus) + `"`
	// The x of this key begins with a zero byte.
	ofEC, _ := ecdsa.ParseRawPrivateKey(elliptic.P256(), big.NewInt(379).FillBytes(make([]byte, 32)))
	point, _ := ofEC.PublicKey.Bytes()
	x, y := std(point[2:33]), std(append([]byte{0}, point[33:]...))
	for fields, reason := range map[string]string{
		plain + `,"x5t":"` + std(modulus[:20]) + `"`:                                  "",
		plain + `,"x5t":"AB:CD","x5t#S256":"","x5c":["AAAA"],"x5u":":"`:               "",
		plain + `,"use":"jwt-svid"`:                                                   "",
		plain + `,"crv":null,"d":null,"x":""`:                                         "",
		`"kty":"RSA","e":"AAEAAQ==","n":"` + std(append([]byte{0}, modulus...)) + `"`: "",
		`"kty":"EC","crv":"P-256","x":"` + x + `","y":"` + y + `"`:                    "",

		plain + `,"use":"enc"`:                                     `field "use" must be "sig", not "enc"`,
		plain + `,"use":"x509-svid"`:                               `field "use" must be "sig", not "x509-svid"`,
		plain + `,"use":["enc"]`:                                   "expected a JSON object",
		plain + `,"d":"AQAB"`:                                      "expected a public key, found a private",
		`"kty":"oct","k":"AQAB"`:                                   "expected a public key, found a private or secret",
		`"kty":"EC","crv":"P-521"`:                                 `unsupported key type "EC P-521"`,
		`"kty":"RSA","x5c":["AAAA"]`:                               "the key parameters",
		`"kty":"OKP","crv":"Ed25519","x":"AQ"`:                     "the key parameters",
		`"kty":"EC","crv":"P-256","x":"` + x + `","y":"` + x + `"`: "the key parameters",
		`"kty":"RSA","e":"AQAB","n":"` + std(modulus[:128]) + `"`:  "the key's size",
	} {
		entry := `{"kid":"a\n",` + fields + `}`
		keys, skipped, err := ParseSet([]byte(set(entry, "{"+plain+"}")))
		if err != nil || len(keys)+len(skipped) != 2 || (reason == "") != (skipped == nil) {
			t.Errorf("%s: skipped %q, %v", fields, skipped, err)
		} else if !ofRSA.Equal(keys[0].Public) && !ofEC.PublicKey.Equal(keys[0].Public) {
			t.Errorf("%s gives another key", fields)
		}
		_, _, err = ParseSet([]byte(set(entry)))
		if want := `key 1 (kid "a\n") is skipped: ` + reason; reason != "" && strings.Count(fmt.Sprint(skipped, err), want) != 2 {
			t.Errorf("%s: %q, and alone %v, want %s", fields, skipped, err, want)
		}
	}
}

func FuzzEveryEntryIsUsedOrNamed(f *testing.F) {
	for _, algorithm := range []string{"RS256", "ES384", "EdDSA"} {
		f.Add(testissuer.New(algorithm).JWK())
	}
	f.Add(`{"kid":"\u001b","use":"\n"}`)
	f.Fuzz(func(t *testing.T, entry string) {
		keys, skipped, _ := ParseSet([]byte(set(entry)))
		if json.Valid([]byte(entry)) && json.Valid([]byte(set(entry))) && len(keys)+len(skipped) != 1 {
			t.Fatalf("%d keys, skipped %q", len(keys), skipped)
		}
		if strings.ContainsFunc(strings.Join(skipped, ""), unicode.IsControl) {
			t.Fatalf("control characters in %q", skipped)
		}
	})
}
