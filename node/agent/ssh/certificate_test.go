package ssh_test

import (
	"crypto/rand"
	"crypto/x509"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	keyssh "github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestKeysForLoginsSignNoCertificates(t *testing.T) {
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/a", Type: "ecdsa-p256"})
	signers, err := u.agent.Signers()
	if err != nil {
		t.Fatal(err)
	}
	public := signers[0].PublicKey()
	certificate := &ssh.Certificate{Key: public, CertType: ssh.UserCert, ValidPrincipals: []string{"root"}}
	if err := certificate.SignCert(rand.Reader, signers[0]); err == nil || !strings.Contains(err.Error(), "--ssh-authority") {
		t.Errorf("a signer for logins, given a certificate: %v", err)
	}

	signer, err := u.client.Key(t.Context(), "ssh/a")
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, signer.Public(), signer)
	if err != nil {
		t.Fatal(err)
	}
	parsed, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	field := func(text string) string { return string(ssh.Marshal(struct{ Text string }{text})) }
	for data, signs := range map[string]bool{
		field(ssh.CertAlgoED25519v01) + "rest":          false,
		field(ssh.CertAlgoED25519v01+"\x00") + "rest":   false,
		field("ssh-ed25519-cert") + "rest":              false,
		string(parsed.RawTBSCertificate):                false,
		field("session") + field(ssh.CertAlgoRSAv01):    true, // a login with a certificate
		"SSHSIG" + field("my-cert"):                     true,
		"\x30\x82" + strings.Repeat("h", 62):            true, // the hash of a key exchange
		"\xff\xff\xff\xff" + strings.Repeat("-cert", 9): true,
	} {
		if _, err := u.agent.Sign(public, []byte(data)); (err == nil) != signs {
			t.Errorf("%.50q: %v", data, err)
		}
	}
}

func TestAnAuthorityIsNamedExactly(t *testing.T) {
	t.Parallel()
	u := newUser(t, api.KeyCreateRequest{Name: "ssh/ca", Type: "ecdsa-p256"}, api.KeyCreateRequest{Name: "ssh/ca-hosts", Type: "ecdsa-p256"})
	if _, err := u.custodian.RotateKey(t.Context(), "ssh/ca"); err != nil {
		t.Fatal(err)
	}
	hosts, _, _, _, err := ssh.ParseAuthorizedKey([]byte(u.public("ssh/ca-hosts")))
	if err != nil {
		t.Fatal(err)
	}
	for ref, versions := range map[string]int{"ssh/ca": 2, "ssh/ca@1": 1} {
		authority := keyssh.New(t.Context(), u.custodian, keyssh.Config{Authority: ref})
		signers, err := authority.Signers()
		if err != nil || len(signers) != versions || string(ssh.MarshalAuthorizedKey(signers[0].PublicKey())) != u.public(ref) {
			t.Fatalf("%s: %d signers, %v", ref, len(signers), err)
		}
		certificate := &ssh.Certificate{Key: hosts, CertType: ssh.UserCert, ValidPrincipals: []string{"root"}, ValidBefore: ssh.CertTimeInfinity}
		if err := certificate.SignCert(rand.Reader, signers[0]); err != nil {
			t.Fatalf("%s: %v", ref, err)
		}
		if err := new(ssh.CertChecker).CheckCert("root", certificate); err != nil {
			t.Errorf("%s: %v", ref, err)
		}
		if _, err := authority.Sign(hosts, certificate.Marshal()); err == nil {
			t.Errorf("%s: another key signs", ref)
		}
		if _, err := authority.Sign(signers[0].PublicKey(), []byte("login")); err == nil {
			t.Errorf("%s signs other data than certificates", ref)
		}
	}
	for _, ref := range []string{"ssh/", "ssh/c", "ssh/ca@3", "ssh/ca@"} {
		if keys, err := keyssh.New(t.Context(), u.custodian, keyssh.Config{Authority: ref}).List(); len(keys) != 0 {
			t.Errorf("%s: %d keys, %v", ref, len(keys), err)
		}
	}
}
