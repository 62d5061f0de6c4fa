package certs

import (
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"math/big"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
)

var today = time.Now().Truncate(time.Hour)

func keyOf(holder string) ed25519.PrivateKey {
	return ed25519.NewKeyFromSeed(fmt.Appendf(nil, "%32s", holder))
}

// ca returns a CA's certificate that ends in some days. The holders "a" and "a/2" have one name and two keys.
func ca(t testing.TB, holder, issuer string, days int, changes ...func(*x509.Certificate)) *x509.Certificate {
	of := func(holder string) *x509.Certificate {
		name, _, _ := strings.Cut(holder, "/")
		return &x509.Certificate{Subject: pkix.Name{CommonName: name}, SubjectKeyId: []byte(holder),
			SerialNumber: big.NewInt(1), NotBefore: today.AddDate(-1, 0, 0), NotAfter: today.AddDate(0, 0, days),
			IsCA: true, BasicConstraintsValid: true}
	}
	own := of(holder)
	for _, change := range changes {
		change(own)
	}
	der, err := x509.CreateCertificate(nil, own, of(issuer), keyOf(holder).Public(), keyOf(issuer))
	if err == nil {
		own, err = x509.ParseCertificate(der)
	}
	if err != nil {
		t.Fatal(err)
	}
	return own
}

// chooses checks that Order finds a chain among other certificates, in whichever order they come.
func chooses(t *testing.T, want Chain, others ...*x509.Certificate) {
	t.Helper()
	all, random := append(others, want...), rand.New(rand.NewPCG(1, 1))
	for range 5 {
		chain, left, err := BuildChain(want[0].RawSubjectPublicKeyInfo, all)
		if !slices.Equal(chain, want) || len(left) != len(others) {
			t.Fatalf("another chain, of %d: %v, %v", len(chain), chain.Problems(today), err)
		}
		random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	}
}

func TestAFaultyIssuerIsAvoidedOrNamed(t *testing.T) {
	namesSerial := func(c *x509.Certificate) {
		c.ExtraExtensions = []pkix.Extension{
			{Id: []int{2, 5, 29, 35}, Value: []byte("\x30\x0f\x80\x04root\xa1\x04\xa4\x02\x30\x00\x82\x01\x01")}}
	}
	good := Chain{ca(t, "leaf", "sub", 9), ca(t, "sub", "root", 9, namesSerial), ca(t, "root", "root", 9)}
	for want, change := range map[string]func(*x509.Certificate){
		"has expired":      func(c *x509.Certificate) { c.NotAfter = today.Add(-time.Hour) },
		"not valid yet":    func(c *x509.Certificate) { c.NotBefore = today.AddDate(0, 0, 5) },
		"is not a CA":      func(c *x509.Certificate) { c.IsCA = false },
		"keyCertSign":      func(c *x509.Certificate) { c.KeyUsage = x509.KeyUsageCRLSign },
		"authority key ID": func(c *x509.Certificate) { c.SubjectKeyId = []byte{1} },
		"authority serial": func(c *x509.Certificate) { c.SerialNumber = big.NewInt(2) },
		"path length":      func(c *x509.Certificate) { c.MaxPathLenZero = true },
	} {
		bad := Chain{good[0], good[1], ca(t, "root", "root", 900, change)}
		if faults := bad.Problems(today); len(faults) != 1 || !strings.Contains(faults[0].Error(), want) {
			t.Errorf("want %q: %v", want, faults)
		}
		chooses(t, good, bad[2])
		if _, err := good.ReplaceIssuer(bad[2]); err == nil {
			t.Errorf("%s: it replaces a good certificate", want)
		}
	}
}

func TestTheBestChainIsChosen(t *testing.T) {
	good := Chain{ca(t, "leaf", "sub", 9), ca(t, "sub", "root", 90), ca(t, "root", "root", 900)}
	chooses(t, good, ca(t, "sub", "root", 20), ca(t, "sub/2", "root", 99), ca(t, "sub", "absent", 99))
	chooses(t, good, ca(t, "sub", "ending", 99), ca(t, "ending", "ending", 2))
	chooses(t, good, ca(t, "leaf", "sub", 2), ca(t, "leaf", "leaf", -1))

	earlier := func(c *x509.Certificate) { c.NotBefore = today.AddDate(-2, 0, 0) }
	all := Chain{good[0], ca(t, "leaf", "leaf", 900), ca(t, "leaf", "sub", 900, earlier)}
	if chain, _, _ := BuildChain(good[0].RawSubjectPublicKeyInfo, all); chain[0] != good[0] {
		t.Error("the key's first certificate is passed over for one that does not renew it")
	}
}

func TestLinksAndCrossSignaturesDoNotLoop(t *testing.T) {
	leaf, newWithOld, oldWithNew := ca(t, "leaf", "0/2", 9), ca(t, "0/2", "0", 99), ca(t, "0", "0/2", 99)
	chooses(t, Chain{leaf, newWithOld}, oldWithNew)
	chooses(t, Chain{leaf, newWithOld, ca(t, "0", "0", 50)}, oldWithNew)
	chooses(t, Chain{leaf, ca(t, "0/2", "0/2", 90)}, oldWithNew, newWithOld, ca(t, "0", "0", 50))
}

func TestTheSearchIsBounded(t *testing.T) {
	var all Chain
	for i := range 9 * 9 { // each of nine CAs has nine certificates
		all = append(all, ca(t, fmt.Sprint(i/9), fmt.Sprint(i/9+1), 2+i%9))
	}
	chain, _, err := BuildChain(all[0].RawSubjectPublicKeyInfo, all)
	if expires, _ := chain.Expiry(); len(chain) != 9 || !expires.Equal(all[8].NotAfter) {
		t.Error(len(chain), expires, err)
	}
}

func TestOnlyARenewalReplacesAnIssuer(t *testing.T) {
	whole := Chain{ca(t, "leaf", "sub", 9), ca(t, "sub", "root", 9), ca(t, "root", "root", 9)}
	for _, chain := range []Chain{whole, whole[:2]} {
		newer := ca(t, "sub", "root", 90)
		if renewed, err := chain.ReplaceIssuer(newer); len(renewed) != len(chain) || renewed[1] != newer {
			t.Error(err)
		}
		for i, c := range (Chain{ca(t, "sub", "root", 8), ca(t, "sub/2", "root", 90), ca(t, "sub", "root/2", 90),
			ca(t, "sub", "other", 90), ca(t, "root", "root/2", 90), chain[1]}) {
			if renewed, _ := chain.ReplaceIssuer(c); renewed != nil {
				t.Errorf("certificate %d replaces an issuer", i)
			}
		}
	}
}
