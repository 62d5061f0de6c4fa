package certs

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
)

var began = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// issue returns a certificate that lasts for some days. A key is that of a name; the issuer's can be another.
func issue(t testing.TB, subject, issuer, issuerKey string, days int) *x509.Certificate {
	keyOf := func(name string) ed25519.PrivateKey {
		return ed25519.NewKeyFromSeed([]byte((name + strings.Repeat(" ", 32))[:32]))
	}
	own := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: subject}, NotBefore: began, NotAfter: began.AddDate(0, 0, days)}
	der, err := x509.CreateCertificate(nil, own, &x509.Certificate{Subject: pkix.Name{CommonName: issuer}}, keyOf(subject).Public(), keyOf(issuerKey))
	if err != nil {
		t.Fatal(err)
	}
	c, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func threeDeep(t testing.TB) Chain {
	return Chain{issue(t, "leaf", "ca", "ca", 600), issue(t, "ca", "root", "root", 3000), issue(t, "root", "root", "root", 6000)}
}

func TestAChainIsFoundInAnyOrder(t *testing.T) {
	want, stranger := threeDeep(t), issue(t, "stranger", "ca", "ca", 1)
	public, random := want[0].RawSubjectPublicKeyInfo, rand.New(rand.NewPCG(1, 1))
	for range 20 {
		all := append(slices.Concat(want, want[1:]), stranger)
		random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		if chain, others, err := BuildChain(public, all); err != nil || !slices.Equal(chain, want) || len(others) != 1 || others[0] != stranger {
			t.Fatalf("%d in the chain, %d others, %v", len(chain), len(others), err)
		}
	}
	renewed := issue(t, "root", "root", "root", 9000)
	if chain, _, _ := BuildChain(renewed.RawSubjectPublicKeyInfo, Chain{renewed, want[2]}); len(chain) != 1 {
		t.Error("a root is followed by its former certificate")
	}
	if _, err := ParseChain(public, want.DER()); err != nil {
		t.Error(err)
	}
	for why, chain := range map[string]Chain{
		"another key": want[1:], `2 ("CN=root")`: {want[0], want[2]}, `2 ("CN=ca")`: {issue(t, "leaf", "ca", "forger", 1), want[1]},
	} {
		if _, err := ParseChain(public, chain.DER()); err == nil || !strings.Contains(err.Error(), why) {
			t.Errorf("want %q: %v", why, err)
		}
	}
}

func TestTheFirstExpiryCounts(t *testing.T) {
	for _, row := range []struct{ leaf, issuer, expires, notice int }{{60, 6000, 60, 50}, {3000, 600, 600, 510}} {
		expires, notice := Chain{issue(t, "leaf", "ca", "ca", row.leaf), issue(t, "ca", "ca", "ca", row.issuer)}.Expiry()
		if !expires.Equal(began.AddDate(0, 0, row.expires)) || !notice.Equal(began.AddDate(0, 0, row.notice)) {
			t.Errorf("%+v: %v, %v", row, expires, notice)
		}
	}
}

func TestCertificatesAsPeopleSaveThem(t *testing.T) {
	for how, content := range textfiletest.Variants("subject=CN = leaf\n" + string(EncodePEM(threeDeep(t).DER()))) {
		if found, err := Decode(content); err != nil || len(found) != 3 {
			t.Errorf("%s: %d, %v", how, len(found), err)
		}
	}
	mislabelled := EncodePEM([][]byte{append([]byte("\x30\x0b"), signedDataOID...)})
	if _, err := Decode(mislabelled); err == nil || !strings.Contains(err.Error(), "-print_certs") {
		t.Error(err)
	}
	if _, err := Decode([]byte("-----BEGIN PKCS7-----\nAAAA\n-----END PKCS7-----\n")); err == nil || !strings.Contains(err.Error(), "-print_certs") {
		t.Error(err)
	}
}

// Whatever Order makes of a file, a node accepts.
func FuzzRead(f *testing.F) {
	chain := threeDeep(f)
	f.Add(EncodePEM(chain.DER()))
	f.Add(chain[0].Raw)
	f.Fuzz(func(t *testing.T, content []byte) {
		DecodeRequest(bytes.Clone(content))
		found, err := Decode(bytes.Clone(content))
		if err != nil {
			return
		}
		public := found[0].RawSubjectPublicKeyInfo
		chain, _, err := BuildChain(public, found)
		if err == nil {
			_, err = ParseChain(public, chain.DER())
		}
		if expires, notice := chain.Expiry(); err != nil || notice.After(expires) {
			t.Errorf("%v, %v, %v", expires, notice, err)
		}
	})
}
