package certs

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"testing"
)

func rsaKey(t testing.TB) *rsa.PrivateKey {
	key, err := rsa.GenerateKey(rand.Reader, 1280)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func selfSigned(t testing.TB, key crypto.Signer, algorithm x509.SignatureAlgorithm) *x509.Certificate {
	c := &x509.Certificate{SignatureAlgorithm: algorithm}
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err == nil {
		c, err = x509.ParseCertificate(der)
	}
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func TestUnderPSSANamesakeIsNoIssuer(t *testing.T) {
	key, namesake := rsaKey(t), selfSigned(t, rsaKey(t), 0)
	usual := selfSigned(t, key, x509.SHA256WithRSAPSS)
	c, err := ParseCertificate(bytes.ReplaceAll(usual.Raw, []byte{0xa2, 3, 2, 1, 32}, []byte{0xa2, 3, 2, 1, 126}))
	if err != nil {
		t.Fatal(err)
	}
	digest := sha256.Sum256(c.RawTBSCertificate)
	signature, err := rsa.SignPSS(rand.Reader, key, crypto.SHA256, digest[:], &rsa.PSSOptions{SaltLength: 126})
	copy(c.Raw[len(c.Raw)-len(signature):], signature)
	if err != nil || CheckSignature(c.Raw, key.Public()) != nil || IsIssuerOf(namesake, c) {
		t.Error("the signature does not decide", err)
	}
	if _, err := ParseChain(c.RawSubjectPublicKeyInfo, Chain{c, namesake}.DER()); err != nil {
		t.Errorf("a chain that 0.3.0 has stored: %v", err)
	}
}

func FuzzCheckSignature(f *testing.F) {
	r, stranger := rsaKey(f), rsaKey(f)
	e, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	for algorithm, key := range map[x509.SignatureAlgorithm]crypto.Signer{
		x509.SHA1WithRSA: r, x509.SHA256WithRSA: r, x509.SHA384WithRSA: r, x509.SHA512WithRSA: r,
		x509.SHA256WithRSAPSS: r, x509.SHA384WithRSAPSS: r, x509.SHA512WithRSAPSS: r, x509.PureEd25519: keyOf("a"),
		x509.ECDSAWithSHA1: e, x509.ECDSAWithSHA256: e, x509.ECDSAWithSHA384: e, x509.ECDSAWithSHA512: e,
	} {
		der := selfSigned(f, key, algorithm).Raw
		if err := CheckSignature(der, key.Public()); err != nil || !errors.Is(CheckSignature(der, nil), ErrUnsupportedAlgorithm) {
			f.Error(algorithm, err)
		}
		f.Add(der)
	}
	e, _ = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	strangers := []crypto.Signer{stranger, e, keyOf("b")}
	f.Fuzz(func(t *testing.T, der []byte) {
		for _, key := range strangers {
			if CheckSignature(der, key.Public()) == nil {
				t.Errorf("a %T that has signed nothing", key)
			}
		}
	})
}
