package publickey

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"slices"
	"testing"
)

// A cluster may store such a certificate, which crypto/x509 refuses.
func TestCertificateWithAnIPv4MappedAddress(t *testing.T) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	mapped := net.ParseIP("192.0.2.1").To16()
	names := slices.Concat([]byte("\x30\x15\x82\x01a\x87\x10"), mapped)
	template := &x509.Certificate{ExtraExtensions: []pkix.Extension{{Id: oidAlternativeNames, Value: names}}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	c, err := ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	if len(c.IPAddresses) != 1 || !slices.Equal(c.IPAddresses[0], mapped) || !slices.Equal(c.DNSNames, []string{"a"}) {
		t.Errorf("the names are %v and %v", c.IPAddresses, c.DNSNames)
	}
	if got := c.Extensions[len(c.Extensions)-1].Value; !bytes.Equal(got, names) {
		t.Errorf("the extension is %x", got)
	}
	if err := c.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature); err != nil {
		t.Error(err)
	}
}
