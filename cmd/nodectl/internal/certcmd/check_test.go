package certcmd

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"fmt"
	"math/big"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

func TestInvalidContentIsRefused(t *testing.T) {
	long := strings.Repeat("a", 64)
	for text, want := range map[string]string{
		"dns:*.a.test dns:nas dns:my_db.a.test dns:xn--mller-kva.test mail:x+y@a.test": "",
		"uri:urn:a:b uri:spiffe://a.test/b uri:https://[::1]:1/ upn:x":                 "",
		"dns:10.0.0.1": "host name", "dns:a.test:443": "host name", "dns:https://a.test": "host name",
		"dns:*": "host name", "dns:a.*.test": "host name", "dns:a..test": "host name", "dns:-a.test": "host name",
		"dns:a_b.test": "host name", "dns:": "host name", "dns:xn--0.test": "host name",
		"dns:" + long + ".test": "host name", "dns:" + strings.Repeat("a.", 127) + "a": "host name",
		"mail:x": "email address", "mail:<x@a.test>": "email address", "mail:x@a.test:1": "email address",
		"uri:/a": "absolute URI", "uri:a.test": "absolute URI", "uri:s:": "absolute URI", "uri:s:///a": "absolute URI",
		"uri:s://a.test/<": "absolute URI",
		"/CN=" + long:      "", "/CN=" + strings.Repeat("ü", 64): "", "/CN=a" + long: "at most 64", "/O=a" + long: "at most 64",
		"/serialNumber=a-1": "", "/serialNumber=a_1": "PrintableString", "/CN=a*": "", "/emailAddress=x": "email address",
		"server dns:a": "", "server ip:0a000001": "", "server ca": "", "client": "", "server uri:urn:a": "requires a host",
	} {
		err := checkContent(sketchChain(0, []string{"", text})[0], exemptions{})
		if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", text, err, want)
		}
	}
}

func TestOnlyAnExistingCAKeepsAnInvalidSubject(t *testing.T) {
	chain := sketchChain(0, []string{"/serialNumber=a_1", "ca /serialNumber=a_2"})
	if err := checkContent(chain[0], exemptions{existingCA: chain[0]}); err != nil {
		t.Error(err)
	}
	if checkContent(chain[0], exemptions{existingCA: chain[1]}) == nil {
		t.Error("a new invalid subject was accepted")
	}
}

func TestWeakKeysAreCertifiedOnlyInTheCluster(t *testing.T) {
	rsaKey := func(bits uint) crypto.PublicKey { return &rsa.PublicKey{N: new(big.Int).Lsh(big.NewInt(1), bits-1)} }
	onCurve := func(curve elliptic.Curve) crypto.PublicKey { return &ecdsa.PublicKey{Curve: curve} }
	for key, weak := range map[crypto.PublicKey]bool{
		rsaKey(512): true, rsaKey(1024): true, rsaKey(1536): true, rsaKey(2048): false, rsaKey(8192): false,
		onCurve(keytype.P192): true, onCurve(keytype.ByName("ecdsa-brainpoolp256r1").Curve): false,
	} {
		for _, inCluster := range []bool{false, true} {
			err := checkContent(&x509.Certificate{PublicKey: key}, exemptions{isClusterKey: func([]byte) bool { return inCluster }})
			if (err != nil) != (weak && !inCluster) {
				t.Errorf("%v, in the cluster: %v: %v", key, inCluster, err)
			}
		}
	}
}

// Each row has the constraints of a cross-signed CA, or "new" for --ca, and the names that must verify with crypto/x509.
func TestALimitedCACertifiesNothingElse(t *testing.T) {
	const names = "dns:b.a.test dns:z.test mail:x@a.test mail:x@b.a.test mail:x@z.test uri:s://a.test uri:s://b.a.test " +
		"uri:s://z.test uri:urn:a ip:0a000001 ip:0b000001 ip:20010db8000000000000000000000001"
	const inDomain = "dns:b.a.test mail:x@a.test mail:x@b.a.test uri:s://a.test uri:s://b.a.test"
	root, rootKey := formerRoot(t, 0, x509.Certificate{}), localSigner()
	caKey := ed25519.NewKeyFromSeed(fmt.Appendf(nil, "%16d%16d", 0, 0)) // that of sketchChain's root
	for _, row := range []struct{ original, networks, want string }{
		{"new", "", inDomain},
		{"new", "10.0.0.0/8", inDomain + " ip:0a000001"},
		{"", "", inDomain},
		{"+ip:0a000000fe000000", "", inDomain},
		{"+ip:0a000000fe000000", "10.0.0.0/8", inDomain + " ip:0a000001"},
		{"+ip:0a000000ffff0000", "10.0.0.0/8", "refused"},
		{"-ip:0000000000000000", "10.0.0.0/8", "refused"},
		{"+dns:b.a.test", "", "refused"},
		{"+mail:x@b.a.test +mail:z.test +uri:.test", "", "dns:b.a.test mail:x@b.a.test uri:s://a.test uri:s://b.a.test"},
		{"+mail:z.test +uri:z.test -dns:b.a.test", "", ""},
	} {
		f := issueFlags{pathLength: noPathLimit, permittedDNS: []string{"a.test"}, permittedIPs: strings.Fields(row.networks)}
		var ca *x509.Certificate
		if row.original == "new" {
			f.ca, f.subject = true, "Sub"
			build := orPanic(f.builder(root, &x509.CertificateRequest{PublicKey: caKey.Public()}, time.Minute))
			ca = orPanic(x509.ParseCertificate(orPanic(build(draft{Time: time.Now(), Serial: []byte{1}}, rootKey))))
		} else if ca, _ = reissued(t, sketchChain(0, []string{"ca " + row.original})[0], root, false, f); ca == nil {
			if row.want != "refused" {
				t.Errorf("%+v: refused", row)
			}
			continue
		}

		options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
		options.Roots.AddCert(root)
		options.Intermediates.AddCert(ca)
		var verified []string
		for name := range strings.FieldsSeq(names) {
			template := sketch(name)
			template.SerialNumber = big.NewInt(1)
			leaf := orPanic(x509.ParseCertificate(orPanic(x509.CreateCertificate(nil, template, ca, rootKey.public, caKey))))
			if _, err := leaf.Verify(options); err == nil {
				verified = append(verified, name)
			}
		}
		if got := strings.Join(verified, " "); got != row.want {
			t.Errorf("%+v: %s", row, got)
		}
	}
}

func TestOnlyServersAndMailEncipherKeys(t *testing.T) {
	for purpose, want := range map[string]bool{"": true, "server": true, "email": true, "client": false, "code": false} {
		f := issueFlags{nameFlags: nameFlags{subject: "a"}, purposes: strings.Fields(purpose)}
		c := orPanic(f.template(&x509.CertificateRequest{PublicKey: new(rsa.PublicKey)}))
		if got := c.KeyUsage&x509.KeyUsageKeyEncipherment != 0; got != want {
			t.Errorf("--for %s: %v", purpose, got)
		}
	}
}
