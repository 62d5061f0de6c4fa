package certs

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"math/rand/v2"
	"testing"
)

// old returns a root with any serial number of four bytes, and any character in its PrintableString.
func old(t testing.TB, serial int32, character byte) []byte {
	c := ca(t, "old?root", "old?root", 9, func(c *x509.Certificate) { c.SerialNumber = big.NewInt(0x41424344) })
	signed := bytes.ReplaceAll(c.RawTBSCertificate, []byte("old?"), []byte{'o', 'l', 'd', character})
	signed = bytes.Replace(signed, []byte("ABCD"), big.NewInt(int64(uint32(serial))).Bytes(), 1)
	der := bytes.Replace(c.Raw, c.RawTBSCertificate, signed, 1)
	return bytes.Replace(der, c.Signature, ed25519.Sign(keyOf("old?root"), signed), 1)
}

func TestOldFormsKeepTheirBytes(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 40 {
		serial, character := (1<<24+random.Int32N(1<<30))*(1-2*random.Int32N(2)), "_@#a"[random.IntN(4)]
		der, name := old(t, serial, character), "old"+string(character)+"root"
		trusted := pem.EncodeToMemory(&pem.Block{Type: "TRUSTED CERTIFICATE", Bytes: append(der, 0x30, 0)})
		found, err := Decode(trusted)
		if err != nil {
			t.Fatal(err)
		}
		c := found[0]
		if !bytes.Equal(c.Raw, der) || c.SerialNumber.Int64() != int64(serial) || c.Subject.CommonName != name ||
			!bytes.Contains(der, c.RawSubject) || !IsIssuerOf(c, c) {
			t.Errorf("%x, %s: %s", serial, name, Describe(c))
		}
		if _, err := ParseChain(c.RawSubjectPublicKeyInfo, [][]byte{der}); err != nil {
			t.Error(err)
		}
	}
}

func FuzzParseCertificate(f *testing.F) {
	f.Add(old(f, -1<<30, '_'))
	f.Add(ca(f, "sub", "root", 9).Raw)
	f.Fuzz(func(t *testing.T, der []byte) {
		c, err := ParseCertificate(bytes.Clone(der))
		if err != nil {
			return
		}
		for _, raw := range [][]byte{c.Raw, c.RawTBSCertificate, c.RawIssuer, c.RawSubject} {
			if !bytes.Contains(der, raw) {
				t.Errorf("%x was changed", raw)
			}
		}
		Chain{c, c}.Problems(today)
	})
}
