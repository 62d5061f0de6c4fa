package certcmd

import (
	"bytes"
	"crypto"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func subjectText(der []byte) string {
	var name pkix.RDNSequence
	if _, err := asn1.Unmarshal(der, &name); err != nil {
		return err.Error()
	}
	return name.String()
}

var subjects = map[string]string{
	"CN=Root CA, O=Example,C=DE":  "CN=Root CA,O=Example,C=DE",
	"/C=DE/o=Example/CN=a\\/b":    "CN=a/b,O=Example,C=DE",
	"CN=x,O=Müller\\, Söhne & Co": "CN=x,O=Müller\\, Söhne & Co",
	"Example, Inc.":               "CN=Example\\, Inc.",
	"CN=x,O=Example, Inc.":        `write \, for a comma`,
	"CN=x,C=Germany":              "two capital letters",
	"CN=":                         "and a value",
	"CN=a\nb":                     "control characters",
}

func TestSubjects(t *testing.T) {
	for text, want := range subjects {
		if der, err := parseSubject(text); err == nil && subjectText(der) != want || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %s, %v", text, subjectText(der), err)
		}
	}
}

func FuzzSubject(f *testing.F) {
	for text := range subjects {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if der, err := parseSubject(text); err == nil {
			if _, err := asn1.Unmarshal(der, new(pkix.RDNSequence)); err != nil {
				t.Error(err)
			}
		}
	})
}

func localSigner() *signer {
	key := ed25519.NewKeyFromSeed(make([]byte, 32))
	return &signer{public: key.Public(), sign: func(message []byte, _ crypto.Hash) ([]byte, error) { return ed25519.Sign(key, message), nil }}
}

// issued makes a certificate for the signer's own key.
func issued(t *testing.T, f issuing, issuer *x509.Certificate, request x509.CertificateRequest, validFor time.Duration) (*x509.Certificate, error) {
	key := localSigner()
	request.PublicKey = key.public
	build, err := f.maker(issuer, &request, validFor)
	if err != nil {
		return nil, err
	}
	d, _, err := draftFor(t.Context(), "-", key, build)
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
	root, err := issued(t, issuing{names: names{subject: "root"}, ca: true, pathLength: 1}, nil, x509.CertificateRequest{}, 10*time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	greedy := x509.CertificateRequest{RawSubject: root.RawSubject, DNSNames: []string{"a"}, Extensions: root.Extensions, ExtraExtensions: root.Extensions}
	if c, err := issued(t, issuing{}, root, greedy, time.Hour); err != nil || c.IsCA || c.KeyUsage != x509.KeyUsageDigitalSignature || c.DNSNames[0] != "a" {
		t.Errorf("%+v, %v", c, err)
	}
	if _, err := issued(t, issuing{}, root, greedy, 11*time.Hour); err == nil {
		t.Error("it outlasts its issuer")
	}
	for length, allowed := range map[int]bool{-1: false, 0: true, 1: false} {
		if _, err := issued(t, issuing{ca: true, pathLength: length}, root, greedy, time.Hour); (err == nil) != allowed {
			t.Errorf("path length %d: %v", length, err)
		}
	}
}

func TestADraftIsOnlyForTheSameBytes(t *testing.T) {
	key, out := localSigner(), filepath.Join(t.TempDir(), "out.crt")
	next := func(subject string) (draft, error) {
		t.Helper()
		build, err := (&issuing{names: names{subject: subject}}).maker(nil, &x509.CertificateRequest{PublicKey: key.public}, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		d, _, err := draftFor(t.Context(), out, key, build)
		if err == nil {
			err = d.keep(out)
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

func TestNamesStayWithinThoseOfTheIssuer(t *testing.T) {
	ca := issuing{names: names{subject: "root"}, ca: true, permitted: []string{"example.org", ".below.test"}}
	root, err := issued(t, ca, nil, x509.CertificateRequest{}, 10*time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	for name, allowed := range map[string]bool{
		"example.org": true, "*.A.Example.org": true, "a.below.test": true, "below.test": false, "myexample.org": false,
	} {
		if _, err := issued(t, issuing{}, root, x509.CertificateRequest{DNSNames: []string{name}}, time.Hour); (err == nil) != allowed {
			t.Errorf("%s: %v", name, err)
		}
	}
}
