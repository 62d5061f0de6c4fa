package publickey

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"net"
	"reflect"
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

// crypto/x509 also refuses a CA whose name constraints have such an address, as in the exclusion of ::ffff:0:0/96.
func TestCertificateWithAnIPv4MappedConstraint(t *testing.T) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	permitted := &net.IPNet{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}
	excluded := &net.IPNet{IP: net.IPv4zero.To16(), Mask: net.CIDRMask(96, 128)}
	constraints := slices.Concat[[]byte](
		[]byte("\x30\x39\xa0\x11\x30\x03\x82\x01a\x30\x0a\x87\x08"), permitted.IP, permitted.Mask,
		[]byte("\xa1\x24\x30\x22\x87\x20"), excluded.IP, excluded.Mask)
	template := &x509.Certificate{
		IPAddresses:     []net.IP{{10, 0, 0, 1}},
		ExtraExtensions: []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 30}, Critical: true, Value: constraints}},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	c, err := ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	got := []any{c.PermittedDNSDomains, c.PermittedIPRanges, c.ExcludedIPRanges, c.IPAddresses}
	want := []any{[]string{"a"}, []*net.IPNet{permitted}, []*net.IPNet{excluded}, template.IPAddresses}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("the constraints and addresses are %v, want %v", got, want)
	}
	if got := c.Extensions[len(c.Extensions)-1].Value; !bytes.Equal(got, constraints) {
		t.Errorf("the extension is %x", got)
	}
	if err := c.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature); err != nil {
		t.Error(err)
	}
}
