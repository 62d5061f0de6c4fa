package tobesigned

import (
	"bytes"
	"crypto"
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"math/big"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"
)

var (
	key   = ed25519.NewKeyFromSeed(make([]byte, 32))
	begin = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	root  = &x509.Certificate{Subject: pkix.Name{CommonName: "Root"}, SubjectKeyId: []byte{1}, KeyUsage: x509.KeyUsageCRLSign}
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func part(whole []byte, err error) []byte {
	signed, _ := SignedPart(must(whole, err))
	return signed
}

func certificate(c x509.Certificate) []byte {
	c.SerialNumber, c.NotBefore, c.NotAfter = big.NewInt(255), begin, begin.AddDate(0, 0, 90)
	return part(x509.CreateCertificate(nil, &c, root, key.Public(), key))
}

func withExtension(values ...pkix.Extension) []byte {
	return certificate(x509.Certificate{ExtraExtensions: values})
}

func sshCertificate(c ssh.Certificate) []byte {
	c.Key = must(ssh.NewPublicKey(key.Public()))
	c.SignatureKey = c.Key
	whole := c.Marshal()
	return whole[:len(whole)-4] // without the length of the signature
}

func text(d Description) string {
	all := d.Title + "\n"
	for _, l := range d.Lines {
		if l.Warning {
			all += "! "
		}
		all += l.Label + ": " + l.Text + "\n"
	}
	return all
}

type sample struct {
	kind    Kind
	message []byte
	want    []string
}

func samples() map[string]sample {
	public := must(ssh.NewPublicKey(key.Public()))
	basic, san := asn1.ObjectIdentifier{2, 5, 29, 19}, asn1.ObjectIdentifier{2, 5, 29, 17}
	login := struct {
		Session               string
		Number                uint8
		User, Service, Method string
		Signed                bool
		Algorithm             string
		Key                   []byte
	}{"id", 50, "root", "ssh-connection", "publickey", true, public.Type(), public.Marshal()}
	return map[string]sample{
		"CA": {Certificate, certificate(x509.Certificate{
			Subject: pkix.Name{CommonName: "Issuing"}, IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign,
			PermittedDNSDomains: []string{".example.com"}, ExcludedIPRanges: []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}},
			CRLDistributionPoints: []string{"http://c"}, OCSPServer: []string{"http://o"},
		}), []string{
			`a CA certificate for CN="Issuing"`, "! CA: YES, it can issue certificates; path length 0 (critical)", `issuer: CN="Root"`,
			"from 2026-01-01 00:00:00 UTC until 2026-04-01 00:00:00 UTC (90 days)", `permitted names: DNS ".example.com"`,
			"excluded names: IP 10.0.0.0/8", "serial number: 0xff", `CRL at: URI "http://c"`, `OCSP at: URI "http://o"`,
			fmt.Sprintf("Ed25519, sha256 %x", sha256.Sum256(must(x509.MarshalPKIXPublicKey(key.Public())))),
		}},
		"server": {Certificate, certificate(x509.Certificate{
			Subject: pkix.Name{CommonName: "a\u202e\n   CA  no\", O=\"b"}, DNSNames: []string{"a.example"}, IPAddresses: []net.IP{{192, 0, 2, 1}},
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		}), []string{`CN="a\u202e\n \x20 CA \x20no\", O=\"b"`, "\nCA: no", `name: DNS "a.example"`, "name: IP 192.0.2.1", "TLS server"}},
		"signs certificates": {Certificate, certificate(x509.Certificate{KeyUsage: x509.KeyUsageCertSign}), []string{"a possible CA", "! CA: PERHAPS"}},
		"many names": {Certificate, certificate(x509.Certificate{DNSNames: slices.Repeat([]string{"a"}, 150), PermittedDNSDomains: []string{"last"}}),
			[]string{`! NOT SHOWN: 50 more of "name"`, `DNS "last"`}},
		"unknown extension": {Certificate, withExtension(pkix.Extension{Id: asn1.ObjectIdentifier{1, 2, 3}, Critical: true, Value: []byte{5, 0}}),
			[]string{"! extension: 1.2.3 NOT UNDERSTOOD: #0500 (critical)"}},
		"unknown name":       {Certificate, withExtension(pkix.Extension{Id: san, Value: []byte("\x30\x03\x88\x01\x2a")}), []string{"! name: NOT UNDERSTOOD"}},
		"bytes after names":  {Certificate, withExtension(pkix.Extension{Id: san, Value: []byte("\x30\x03\x82\x01ab")}), []string{"2.5.29.17 NOT"}},
		"CA in another form": {Other, withExtension(pkix.Extension{Id: basic, Value: []byte("\x30\x03\x01\x01\x01")}), nil},
		"CA and not CA": {Other, withExtension(pkix.Extension{Id: basic, Value: []byte("\x30\x00")},
			pkix.Extension{Id: basic, Value: []byte("\x30\x03\x01\x01\xff")}), nil},
		"CRL": {CRL, part(x509.CreateRevocationList(nil, &x509.RevocationList{
			Number: big.NewInt(7), ThisUpdate: begin, NextUpdate: begin.AddDate(0, 0, 7),
			RevokedCertificateEntries: []x509.RevocationListEntry{{SerialNumber: big.NewInt(255), RevocationTime: begin, ReasonCode: 1}},
		}, root, key)), []string{`a CRL with 1 entry, of CN="Root"`, "CRL number: 7", "0xff since 2026-01-01 00:00:00 UTC, key compromise", "(7 days)"}},
		"request": {Request, part(x509.CreateCertificateRequest(nil, &x509.CertificateRequest{Subject: root.Subject, DNSNames: []string{"a"}}, key)),
			[]string{`request for CN="Root"`, `name: DNS "a"`}},
		"SSH user": {SSHCertificate, sshCertificate(ssh.Certificate{
			CertType: ssh.UserCert, ValidPrincipals: []string{"alice,root"}, ValidBefore: 3600,
			Permissions: ssh.Permissions{CriticalOptions: map[string]string{"force-command": "ls"}, Extensions: map[string]string{"x@y": ""}},
		}), []string{`principal: "alice,root"`, `critical option: "force-command" "ls"`, `! extension: NOT UNDERSTOOD: "x@y"`, "(1 hour)",
			`certified key: "ssh-ed25519" ` + ssh.FingerprintSHA256(public)}},
		"SSH host": {SSHCertificate, sshCertificate(ssh.Certificate{CertType: ssh.HostCert, ValidBefore: ssh.CertTimeInfinity, Reserved: []byte{1}}),
			[]string{"! principal: none, which means EVERY HOST", "FOR EVER", "! reserved field"}},
		"SSHSIG": {SSHSignature, append([]byte("SSHSIG"), ssh.Marshal(struct{ N, R, H, D string }{"git", "", "sha512", "\x01"})...),
			[]string{`namespace: "git"`, `"sha512" 01`}},
		"login":  {SSHLogin, ssh.Marshal(login), []string{`an SSH login as "root"`, "ANY HOST"}},
		"text":   {Other, []byte("pay 5\nCA  no"), []string{"a text of 12 bytes", `text: "pay 5\n"`, `text: "CA \x20no"`}},
		"binary": {Other, []byte{0, 1}, []string{"2 bytes of no known format"}},
	}
}

func TestDescribe(t *testing.T) {
	for name, s := range samples() {
		d := Describe(s.message)
		for _, want := range s.want {
			if !strings.Contains(text(d), want) {
				t.Errorf("%s: want %s in\n%s", name, want, text(d))
			}
		}
		if d.Kind != s.kind {
			t.Errorf("%s is a %s", name, d.Kind)
		}
		for _, other := range [][]byte{append(slices.Clone(s.message), 0), s.message[:len(s.message)-1]} {
			if kind := Describe(other).Kind; kind != Other {
				t.Errorf("%s with %d bytes instead of %d is a %s", name, len(other), len(s.message), kind)
			}
		}
	}
}

// checkSafe checks what holds for all bytes.
func checkSafe(t *testing.T, message []byte) {
	d := Describe(message)
	for _, l := range append(d.Lines, Line{Text: d.Title}) {
		if len(l.Text) > maxTextLen+50 || strings.Contains(l.Text, "  ") || strings.ContainsFunc(l.Text, func(r rune) bool { return r < ' ' || r > '~' }) {
			t.Fatalf("%x gives the line %q", message, l.Text)
		}
	}
	kinds := 0
	for _, read := range readers {
		if read(new(report), message) {
			kinds++
		}
	}
	if kinds > 1 {
		t.Fatalf("%x is of %d kinds", message, kinds)
	}
}

func FuzzDescribe(f *testing.F) {
	for _, s := range samples() {
		f.Add(s.message)
	}
	f.Fuzz(checkSafe)
}

// Nothing that is signed is hidden: a change of any byte changes the description, unless it only turns a string into
// another type of string. These samples have no nonce, and no list that is cut.
func TestEveryByteIsShown(t *testing.T) {
	random, all := rand.New(rand.NewPCG(1, 2)), samples()
	isString := func(tag byte) bool { return bytes.IndexByte([]byte{12, 19, 20, 22}, tag) >= 0 }
	for _, name := range []string{"CA", "server", "CRL", "request", "SSH user", "SSHSIG", "login"} {
		message := all[name].message
		before := text(Describe(message))
		for i := range 8 * len(message) {
			changed, at := slices.Clone(message), i/8
			changed[at] ^= byte(1 + random.IntN(255))
			checkSafe(t, changed)
			if text(Describe(changed)) == before && !(isString(message[at]) && isString(changed[at])) {
				t.Errorf("%s: byte %d can be %#x instead of %#x, and nothing shows it", name, at, changed[at], message[at])
			}
		}
	}
}

func TestOnlyBytesWithinTheLimitAreCarried(t *testing.T) {
	var r Recorder
	r.Write(make([]byte, MaxSize))
	if len(FromContext(WithMessage(t.Context(), r.Bytes()))) != MaxSize || FromContext(WithMessage(t.Context(), make([]byte, MaxSize+1))) != nil {
		t.Error("the limit is not MaxSize")
	}
	r.Write([]byte{1})
	if r.Write([]byte{2}); r.Bytes() != nil {
		t.Error("a part of a long input is kept")
	}
	sum := sha256.Sum256([]byte("a"))
	if !MatchesDigest([]byte("a"), 0, sum[:]) || !MatchesDigest([]byte("a"), crypto.SHA256, sum[:]) || MatchesDigest([]byte("a"), crypto.SHA512_256, sum[:]) {
		t.Error("a digest is not checked by its hash")
	}
}

func TestEveryStringTypeIsShownAsText(t *testing.T) {
	for _, row := range []struct {
		tag           int
		content, want string
	}{
		{12, "M\u00fc", `"M\u00fc"`}, {18, "12", `"12"`}, {19, "a_b", `"a_b"`}, {20, "M\xfc", `"M\u00fc"`},
		{21, "a", `"a"`}, {22, "a\x1b", `"a\x1b"`}, {25, "a", `"a"`}, {26, "a", `"a"`}, {27, "a", `"a"`},
		{28, "\x00\x00\x00a\x00\x00\x20\x2e", `"a\u202e"`},
		{30, "\x00a\x20\x2e\x00\n\x00\x00", `"a\u202e\n\x00"`}, {30, "\xd8\x3d\xde\x00", `"\U0001f600"`},
		// These are not text.
		{12, "\xff", "#0c01ff"}, {30, "\x00a\x00", "#1e03006100"}, {30, "\xd8\x3d", "#1e02d83d"},
		{28, "\xff\x00\x00a", "#1c04ff000061"}, {4, "a", "#040161"},
	} {
		value := asn1.RawValue{Tag: row.tag, Bytes: []byte(row.content)}
		subject := must(asn1.Marshal(pkix.RDNSequence{{{Type: []int{2, 5, 4, 3}, Value: value}}}))
		if got := Describe(certificate(x509.Certificate{RawSubject: subject})).Title; got != "a certificate for CN="+row.want {
			t.Errorf("tag %d, %q: %s", row.tag, row.content, got)
		}
	}
}
