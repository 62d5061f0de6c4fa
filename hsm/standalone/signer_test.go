package standalone_test

import (
	"crypto"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/standalone"
)

func newSigner(t *testing.T, keyType hsm.KeyType) (crypto.Signer, hsm.Token) {
	ctx, token := t.Context(), openSoft(t)
	check(standalone.Provision(ctx, token, newDKEK()))
	return must(standalone.NewSigner(ctx, token, must(token.Generate(ctx, 1, keyType, hsm.Attributes{})))), token
}

func TestSignerSignsCertificateRequests(t *testing.T) {
	for algorithm, keyType := range map[x509.SignatureAlgorithm]hsm.KeyType{
		x509.SHA256WithRSA:    hsm.RSA1024,
		x509.SHA256WithRSAPSS: hsm.RSA1024,
		x509.ECDSAWithSHA384:  hsm.ECDSAP384,
		x509.PureEd25519:      hsm.Ed25519,
	} {
		signer, _ := newSigner(t, keyType)
		template := &x509.CertificateRequest{SignatureAlgorithm: algorithm}
		der := must(x509.CreateCertificateRequest(rand.Reader, template, signer))
		if err := must(x509.ParseCertificateRequest(der)).CheckSignature(); err != nil {
			t.Errorf("%v: %v", algorithm, err)
		}
	}
}

func TestSignerIgnoresNoOption(t *testing.T) {
	for _, c := range []struct {
		keyType   hsm.KeyType
		size      int
		good, bad crypto.SignerOpts
	}{
		{hsm.Ed25519, 64, nil, crypto.SHA512},
		{hsm.Ed25519, 5, &ed25519.Options{}, &ed25519.Options{Context: "app"}},
		{hsm.MLDSA44, 5, &mldsa.Options{}, &mldsa.Options{Context: "app"}},
		{hsm.ECDSAP256, 32, crypto.SHA256, crypto.SHA384},
		{hsm.RSA1024, 32,
			&rsa.PSSOptions{Hash: crypto.SHA256, SaltLength: 32}, &rsa.PSSOptions{Hash: crypto.SHA256, SaltLength: 20}},
	} {
		signer, _ := newSigner(t, c.keyType)
		if _, err := signer.Sign(nil, make([]byte, c.size), c.good); err != nil {
			t.Errorf("%s with %v: %v", c.keyType, c.good, err)
		}
		if _, err := signer.Sign(nil, make([]byte, c.size), c.bad); err == nil {
			t.Errorf("%s signed with %v", c.keyType, c.bad)
		}
	}
}

func TestSignerRequiresItsKeyPair(t *testing.T) {
	ctx := t.Context()
	signer, token := newSigner(t, hsm.Ed25519)
	check(token.Delete(ctx, 1))
	must(token.Generate(ctx, 1, hsm.Ed25519, hsm.Attributes{}))
	if _, err := signer.Sign(nil, []byte("hello"), nil); err == nil {
		t.Error("the signer returned a signature by the slot's new key")
	}
	aes := must(token.Generate(ctx, 2, hsm.AES256, hsm.Attributes{}))
	if _, err := standalone.NewSigner(ctx, token, aes); err == nil {
		t.Error("an AES key has a signer")
	}
}
