package certcmd

import (
	"bytes"
	"crypto"
	"crypto/ed25519"
	"crypto/x509"
	"path/filepath"
	"testing"
	"time"
)

func localSigner() *signer {
	key := ed25519.NewKeyFromSeed(make([]byte, 32))
	return &signer{public: key.Public(), sign: func(message []byte, _ crypto.Hash) ([]byte, error) { return ed25519.Sign(key, message), nil }}
}

// issued makes a certificate for the signer's own key.
func issued(t *testing.T, f issueFlags, issuer *x509.Certificate, request x509.CertificateRequest, validFor time.Duration) (*x509.Certificate, error) {
	key := localSigner()
	request.PublicKey = key.public
	build, err := f.builder(issuer, &request, validFor)
	if err != nil {
		return nil, err
	}
	d, _, err := loadOrCreateDraft(t.Context(), "-", key, build)
	if err != nil {
		return nil, err
	}
	der, err := build(d, key)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(der)
}

func TestARequestGetsNoMoreThanTheFlagsGive(t *testing.T) {
	root, err := issued(t, issueFlags{nameFlags: nameFlags{subject: "root"}, ca: true, pathLength: 1}, nil, x509.CertificateRequest{}, 10*time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	greedy := x509.CertificateRequest{RawSubject: root.RawSubject, Extensions: append(sketch("dns:a").ExtraExtensions, root.Extensions...)}
	if c, err := issued(t, issueFlags{}, root, greedy, time.Hour); err != nil || c.IsCA || c.KeyUsage != x509.KeyUsageDigitalSignature || c.DNSNames[0] != "a" {
		t.Errorf("%+v, %v", c, err)
	}
	if _, err := issued(t, issueFlags{}, root, greedy, 11*time.Hour); err == nil {
		t.Error("it outlasts its issuer")
	}
	for length, allowed := range map[int]bool{-1: false, 0: true, 1: false} {
		if _, err := issued(t, issueFlags{ca: true, pathLength: length}, root, greedy, time.Hour); (err == nil) != allowed {
			t.Errorf("path length %d: %v", length, err)
		}
	}
}

func TestADraftIsOnlyForTheSameBytes(t *testing.T) {
	key, out := localSigner(), filepath.Join(t.TempDir(), "out.crt")
	next := func(subject string) (draft, error) {
		t.Helper()
		build, err := (&issueFlags{nameFlags: nameFlags{subject: subject}}).builder(nil, &x509.CertificateRequest{PublicKey: key.public}, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		d, _, err := loadOrCreateDraft(t.Context(), out, key, build)
		if err == nil {
			err = d.save(out)
		}
		return d, err
	}
	first, _ := next("a")
	if _, err := next("b"); err == nil {
		t.Error("another subject takes the place of the draft")
	}
	if again, err := next("a"); err != nil || !bytes.Equal(first.Digest, again.Digest) {
		t.Errorf("%x, and %x again: %v", first.Serial, again.Serial, err)
	}
}
