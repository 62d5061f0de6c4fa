package signature_test

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/signature"
)

type signer struct {
	crypto.Signer
	options crypto.SignerOpts
}

func signers(t testing.TB) map[string]signer {
	t.Helper()
	weak, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	_, edwards, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]signer{"RSA": {weak, crypto.SHA256}, "Ed25519": {edwards, crypto.Hash(0)}}
	for _, salt := range []int{222, 32, 20, 0} {
		all[fmt.Sprint("PSS ", salt)] = signer{weak, &rsa.PSSOptions{SaltLength: salt, Hash: crypto.SHA256}}
	}
	all["PSS 0"] = signer{weak, &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: crypto.SHA256}}
	for _, curve := range []elliptic.Curve{elliptic.P256(), elliptic.P384(), elliptic.P521()} {
		key, err := ecdsa.GenerateKey(curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		all[curve.Params().Name] = signer{key, crypto.SHA256}
	}
	return all
}

// A good signature is good in every form, and a bad one in none.
func TestVerify(t *testing.T) {
	digest := sha256.Sum256([]byte("message"))
	other := sha256.Sum256([]byte("another"))
	for name, s := range signers(t) {
		_, pss := s.options.(*rsa.PSSOptions)
		for range 5 {
			raw, err := s.Sign(rand.Reader, digest[:], s.options)
			if err != nil {
				t.Fatal(err)
			}
			for how, form := range formsOf(t, s.Public(), raw) {
				if !signature.Verify(s.Public(), digest[:], form, crypto.SHA256, pss) {
					t.Errorf("%s, %s: %q is called bad", name, how, form)
				}
				if signature.Verify(s.Public(), other[:], form, crypto.SHA256, pss) {
					t.Errorf("%s, %s: good for another message", name, how)
				}
			}
		}
		for _, foreign := range []string{"", "m.sig", "0102", "AQID", "\x30\x00", strings.Repeat("x", 300)} {
			if _, err := signature.Parse(s.Public(), []byte(foreign)); !errors.Is(err, signature.ErrFormat) {
				t.Errorf("%s: %q: %v", name, foreign, err)
			}
		}
	}
}

func formsOf(t *testing.T, public crypto.PublicKey, raw []byte) map[string][]byte {
	t.Helper()
	forms := map[string][]byte{"raw": raw}
	if key, ok := public.(*ecdsa.PublicKey); ok {
		var numbers struct{ R, S *big.Int }
		if _, err := asn1.Unmarshal(raw, &numbers); err != nil {
			t.Fatal(err)
		}
		size := (key.Curve.Params().BitSize + 7) / 8
		plain := append(numbers.R.FillBytes(make([]byte, size)), numbers.S.FillBytes(make([]byte, size))...)
		forms["r||s"] = plain
	}
	return forms
}

func FuzzRead(f *testing.F) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		f.Fatal(err)
	}
	digest := sha256.Sum256(nil)
	good, err := ecdsa.SignASN1(rand.Reader, key, digest[:])
	if err != nil {
		f.Fatal(err)
	}
	f.Add(good)
	f.Add(make([]byte, 64))
	f.Fuzz(func(t *testing.T, content []byte) {
		read, err := signature.Parse(key.Public(), content)
		if err != nil {
			return
		}
		if again, err := signature.Parse(key.Public(), read); err != nil || !bytes.Equal(again, read) {
			t.Fatalf("%x is read as %x, and that as %x: %v", content, read, again, err)
		}
	})
}
