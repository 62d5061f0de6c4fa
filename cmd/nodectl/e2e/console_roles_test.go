package e2e

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// opensAs opens the console of a client in place of the present page.
func opensAs(p *proctest.Cluster, b *proctest.Browser, name, role string) {
	p.T.Helper()
	b.Open(p.StartConsoleAs(name).Address)
	b.AwaitText("#me", name+", "+role)
}

// auditorOnlyReads finds no button that changes something.
func auditorOnlyReads(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	opensAs(p, b, "audrey", "auditor")
	b.Click("nav a", "Keys")
	b.Click("#key-list button", "release")
	b.AwaitText("#key .lines", "1 of alice")
	b.Await("!" + proctest.Visible("button", "Rotate") + " && !" + proctest.Visible("button", "Create key"))
	b.AwaitText("#key-users", "prefix release")
	b.Press("Escape")
	b.Click("nav a", "Clients")
	b.AwaitText("#client-list", "audrey")
	b.Await("!" + proctest.Visible("button", "Revoke"))
	b.Click("nav a", "Overview")
	b.Click("#attention button", "Review")
	b.AwaitText("#review-title", "asks to")
	b.Await(`document.querySelectorAll("#review-buttons button").length === 1`)
	b.CheckScreen("auditor")
}

// certificateOfCA returns a certificate whose name has markup.
func certificateOfCA(p *proctest.Cluster) *x509.Certificate {
	p.T.Helper()
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "Issuing CA " + markup}, DNSNames: []string{"ca.example"}, NotBefore: time.Now(), NotAfter: time.Now().AddDate(5, 0, 0),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, &x509.Certificate{Subject: pkix.Name{CommonName: "Root CA"}}, key.Public(), key)
	if err != nil {
		p.T.Fatal(err)
	}
	certificate, err := x509.ParseCertificate(der)
	if err != nil {
		p.T.Fatal(err)
	}
	return certificate
}

// approverReadsACertificate approves a certificate that came with its request.
func approverReadsACertificate(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	addClient(p, "rita", "--role", "approver")
	p.Nodectl(nil, "key", "rule", "set", "release-ca", "--approvals", "1", "--approvers", "rita", "--wait")
	p.Nodectl(nil, "key", "create", "release-ca", "--type", "ecdsa-p256")
	certificate := certificateOfCA(p)
	sign := []string{"--key", p.Path("ci.pem"), "key", "sign", "release-ca", "--in", writeInput(p, "ca.tbs", certificate.RawTBSCertificate),
		"--out", p.Path("ca.sig"), "--reason", "ticket 812"}
	p.Nodectl(nil, append(sign, "--no-wait")...)
	opensAs(p, b, "rita", "approver")
	b.Await(`[...document.querySelectorAll("nav a:not([hidden])")].map((a) => a.hash).join() === "#ceremonies,#plans,#keys"`)
	b.AwaitText("#ceremony-list", "ticket 812")
	b.AwaitText("#waiting", "1")
	b.CheckScreen("approver")
	b.Click("#ceremony-list button", "")
	b.AwaitText("#review-title", "ci asks to sign with release-ca@1: ticket 812")
	b.AwaitText("#review-body", "ca.example")
	b.AwaitText("#review-body .warning", "CA")
	b.Await(`!document.querySelector("#review :is(.alarm, mark, img, b), #trouble *")`)
	b.CheckScreen("certificate")
	b.ChooseFile("#compare input", writeInput(p, "ca.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate.Raw})))
	b.AwaitText("#compared", "The file matches")
	b.Click("#review button", "Approve")
	b.AwaitText("#review-state", "You have approved it")
	p.Nodectl(nil, append(sign, "--wait")...)
}
