package certs

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/big"
	mathrand "math/rand/v2"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

var secp256k1 = keytype.ByName("ecdsa-secp256k1").Curve

func generateKey(curve elliptic.Curve) *ecdsa.PrivateKey {
	return must(ecdsa.GenerateKey(curve, rand.Reader))
}

func caTemplate(name string) x509.Certificate {
	return x509.Certificate{Subject: pkix.Name{CommonName: name}, SerialNumber: big.NewInt(1),
		NotAfter: today.AddDate(1, 0, 0), IsCA: true, BasicConstraintsValid: true}
}

func createCA(name, issuer string, key, issuerKey crypto.Signer) *x509.Certificate {
	return must(ParseCertificate(must(Create(caTemplate(name), caTemplate(issuer), key.Public(), issuerKey))))
}

func TestCreateOnEveryCurve(t *testing.T) {
	for _, curve := range keytype.Curves() {
		key, name := generateKey(curve), curve.Params().Name
		root := createCA("root", "root", key, key)
		keyID := sha256.Sum256(must(keytype.MarshalPoint(&key.PublicKey)))
		if !key.PublicKey.Equal(root.PublicKey) || !bytes.Equal(root.SubjectKeyId, keyID[:20]) {
			t.Errorf("%s: the certificate has the key %x", name, root.RawSubjectPublicKeyInfo)
		}
		if _, err := Create(caTemplate("sub"), *root, key.Public(), keyOf("other")); err == nil {
			t.Errorf("%s: another key signs as the root", name)
		}
		request, err := DecodeRequest(must(CreateRequest(x509.CertificateRequest{}, key)))
		if err != nil || !key.PublicKey.Equal(request.PublicKey) {
			t.Errorf("%s: the request does not have the key: %v", name, err)
		}
	}
}

// An approval is for exact bytes, and the program that requested it may have used crypto/x509.
func TestCreateSignsTheSameBytesAsX509(t *testing.T) {
	for _, key := range []crypto.Signer{rsaKey(t), keyOf("a"), generateKey(elliptic.P224()),
		generateKey(elliptic.P256()), generateKey(elliptic.P384()), generateKey(elliptic.P521())} {
		c, r := caTemplate("a"), x509.CertificateRequest{DNSNames: []string{"a"}}
		want := must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, &c, &c, key.Public(), key))))
		if !bytes.Equal(createCA("a", "a", key, key).RawTBSCertificate, want.RawTBSCertificate) {
			t.Errorf("%v: the certificates differ", want.SignatureAlgorithm)
		}
		request := must(DecodeRequest(must(x509.CreateCertificateRequest(rand.Reader, &r, key))))
		if !bytes.Contains(must(CreateRequest(r, key)), request.RawTBSCertificateRequest) {
			t.Errorf("%v: the requests differ", want.SignatureAlgorithm)
		}
	}
}

func TestSlowSignatureChecksAreBounded(t *testing.T) {
	// chainOf returns a chain of ten certificates in which the CAs have that many different names.
	chainOf := func(names int) Chain {
		issuer := generateKey(secp256k1)
		chain := Chain{createCA("0", "0", issuer, issuer)}
		for i := range 9 {
			key := generateKey(secp256k1)
			chain = slices.Insert(chain, 0, createCA(fmt.Sprint((i+1)%names), fmt.Sprint(i%names), key, issuer))
			issuer = key
		}
		return chain
	}
	chooses(t, chainOf(10))
	namesakes := chainOf(1)
	if _, _, err := BuildChain(namesakes[0].RawSubjectPublicKeyInfo, namesakes); !errors.Is(err, errTooManyLinks) {
		t.Errorf("Order: %v", err)
	}
	if got := namesakes[:1].Extend(namesakes); len(got) == 10 || !slices.Equal(got, namesakes[:len(got)]) {
		t.Errorf("Extend returns %d certificates, want the start of the chain", len(got))
	}
}

// checkRequestParsing checks that a parsed request has its original bytes and key.
func checkRequestParsing(t *testing.T, der []byte) {
	r, err := publickey.ParseRequest(bytes.Clone(der))
	if err != nil {
		return
	}
	hasPlaceholder := publickey.Placeholder().Equal(r.PublicKey)
	if !bytes.Equal(r.Raw, der) || !bytes.Contains(der, r.RawTBSCertificateRequest) || hasPlaceholder {
		t.Errorf("%x was changed", der)
	}
	_ = CheckSignature(r.Raw, r.PublicKey) // must not panic
}

func TestDamagedRequestsAreRefused(t *testing.T) {
	der := must(CreateRequest(x509.CertificateRequest{DNSNames: []string{"a"}}, generateKey(secp256k1)))
	random := mathrand.New(mathrand.NewPCG(1, 1))
	for i := range der {
		damaged := bytes.Clone(der)
		damaged[i] ^= 1 << random.IntN(8)
		checkRequestParsing(t, damaged)
		if _, err := DecodeRequest(damaged); err == nil {
			t.Errorf("%x is accepted with a change in byte %d", der, i)
		}
	}
}

func FuzzParseRequest(f *testing.F) {
	for _, curve := range keytype.Curves() {
		f.Add(must(CreateRequest(x509.CertificateRequest{DNSNames: []string{"a"}}, generateKey(curve))))
	}
	f.Fuzz(checkRequestParsing)
}
