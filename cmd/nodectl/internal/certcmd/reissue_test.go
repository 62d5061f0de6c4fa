package certcmd

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"math/big"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	tags "golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

// formerRoot makes a root with serial number 7. Seed 0 gives the key of localSigner.
func formerRoot(t testing.TB, seed byte, c x509.Certificate) *x509.Certificate {
	key := ed25519.NewKeyFromSeed(bytes.Repeat([]byte{seed}, 32))
	c.Subject.CommonName, c.SerialNumber, c.NotAfter = "Root", big.NewInt(7), time.Now().Add(time.Hour)
	c.IsCA, c.BasicConstraintsValid, c.SubjectKeyId = true, true, []byte{seed}
	der, err := x509.CreateCertificate(nil, &c, &c, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	root, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return root
}

// reissued has localSigner sign a certificate again for two hours, and returns what the user is told.
func reissued(t *testing.T, former, issuer *x509.Certificate, keep bool, f issueFlags) (*x509.Certificate, string) {
	t.Helper()
	r, err := newReissue(former, former, issuer, keep)
	if err == nil {
		err = f.amend(r)
	}
	if err != nil {
		return nil, err.Error()
	}
	var said strings.Builder
	build := r.builder(&cli.App{Streams: cli.Streams{Err: &said}}, 2*time.Hour)
	der, err := build(draft{Time: time.Now().UTC(), Serial: []byte{8}}, localSigner())
	if err != nil {
		return nil, err.Error()
	}
	c, err := certs.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return c, said.String()
}

func TestARenewalKeepsEveryExtension(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 50 {
		template := x509.Certificate{CRLDistributionPoints: []string{"http://example.org/crl"}}
		for _, n := range rng.Perm(rng.IntN(6)) {
			template.ExtraExtensions = append(template.ExtraExtensions, pkix.Extension{
				Id: asn1.ObjectIdentifier{1, 2, n}, Critical: rng.IntN(2) == 0, Value: make([]byte, rng.IntN(300)),
			})
		}
		root := formerRoot(t, 0, template)
		c, said := reissued(t, root, root, false, issueFlags{pathLength: -1})
		if !reflect.DeepEqual(c.Extensions, root.Extensions) || !c.NotAfter.After(root.NotAfter) {
			t.Fatalf("%v became %v\n%s", root.Extensions, c.Extensions, said)
		}
	}
}

func FuzzRenewal(f *testing.F) {
	issuer := formerRoot(f, 0, x509.Certificate{PermittedDNSDomains: []string{"org"}})
	f.Add(issuer.Raw)
	f.Fuzz(func(t *testing.T, der []byte) {
		if former, err := certs.ParseCertificate(der); err == nil {
			c, _ := reissued(t, former, issuer, true, issueFlags{permittedDNS: []string{"example.org"}})
			if c != nil && !certs.SameSubjectAndKey(c, former) {
				t.Error("the name or the key differs")
			}
		}
	})
}

func TestARenewedRootNamesNoOtherSerialNumber(t *testing.T) {
	root := formerRoot(t, 0, x509.Certificate{ExtraExtensions: []pkix.Extension{{
		Id: asn1.ObjectIdentifier{2, 5, 29, 35}, Value: encodeDER(tags.SEQUENCE, []byte{0x80, 1, 0, 0x82, 1, 7}),
	}}})
	c, said := reissued(t, root, root, isReferencedBySerial(root), issueFlags{pathLength: -1})
	if c.SerialNumber.Int64() != 7 || !reflect.DeepEqual(c.Extensions, root.Extensions) {
		t.Error(said)
	}
	if c, said = reissued(t, root, root, false, issueFlags{pathLength: -1}); certs.AuthoritySerial(c) != nil {
		t.Error(said)
	}
}

func TestACrossCertificateOnlyNarrows(t *testing.T) {
	ours, theirs := formerRoot(t, 0, x509.Certificate{}), formerRoot(t, 1, x509.Certificate{
		MaxPathLen: 1, PermittedDNSDomains: []string{"example.org"}, ExcludedDNSDomains: []string{"x.a.example.org"},
		PermittedEmailAddresses: []string{"x@a.example.org"}, OCSPServer: []string{"http://example.org"},
	})
	f := issueFlags{permittedDNS: []string{"a.example.org"}, crlURLs: []string{"http://example.org/crl"}}
	c, said := reissued(t, theirs, ours, false, f)
	if !c.MaxPathLenZero || !slices.Equal(c.PermittedDNSDomains, f.permittedDNS) || len(c.ExcludedDNSDomains) != 1 ||
		len(c.PermittedEmailAddresses) != 1 || !slices.Equal(c.CRLDistributionPoints, f.crlURLs) ||
		c.OCSPServer != nil || !strings.Contains(said, "authority information access") ||
		!bytes.Equal(c.AuthorityKeyId, ours.SubjectKeyId) || !c.NotAfter.Equal(ours.NotAfter) {
		t.Errorf("%+v\n%s", c, said)
	}
	for _, wider := range []issueFlags{{pathLength: 2}, {permittedDNS: []string{"anexample.org"}}} {
		if _, said := reissued(t, theirs, ours, false, wider); !strings.Contains(said, "the original certificate's") {
			t.Errorf("%+v: %s", wider, said)
		}
	}
}

func TestOnlyCertificatesAreReplaced(t *testing.T) {
	der, out := formerRoot(t, 0, x509.Certificate{}).Raw, filepath.Join(t.TempDir(), "out")
	one, key := string(certs.EncodePEM([][]byte{der})), string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY"}))
	for content, want := range map[string]bool{
		"": true, one: true, string(der): true, one + one: true, string(der) + string(der): false, key: false,
		one + key: false, one + key[:30]: false, "notes": false,
	} {
		if err := os.WriteFile(out, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, _, err := readReplaceable(t.Context(), out, "certificate", certs.ParseCertificate, nil); (err == nil) != want {
			t.Errorf("%q: %v", content, err)
		}
	}
}
