package nodetest_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// program runs an external program in a folder, and returns its whole output.
func program(t *testing.T, dir, name string, arguments ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute) // only for a program that hangs
	defer cancel()
	command := exec.CommandContext(ctx, name, arguments...)
	command.Dir = dir
	said, err := command.CombinedOutput()
	if err != nil {
		t.Errorf("%s %s: %v\n%s", name, strings.Join(arguments, " "), err, said)
	}
	return string(said)
}

func write(t *testing.T, dir, name string, content []byte) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
		t.Fatal(err)
	}
}

func writePEM(t *testing.T, dir, name, kind string, der []byte, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	write(t, dir, name, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

// OpenSSL accepts the requests, certificates and revocation lists that keys sign, and
// speaks TLS with them.
func TestOpenSSLTakesTheirSignatures(t *testing.T) {
	testtier.Programs(t, "openssl")
	for name, key := range signers() {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			own, err := certify(key, 0)
			if err != nil {
				t.Fatal(err)
			}
			writePEM(t, dir, "own.pem", "CERTIFICATE", own.Raw, nil)
			request, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)
			writePEM(t, dir, "request.pem", "CERTIFICATE REQUEST", request, err)
			leaf := &x509.Certificate{SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: "leaf"}, NotAfter: own.NotAfter}
			issued, err := x509.CreateCertificate(rand.Reader, leaf, own, key.Public(), key)
			writePEM(t, dir, "leaf.pem", "CERTIFICATE", issued, err)
			revoked, err := x509.CreateRevocationList(rand.Reader, &x509.RevocationList{Number: big.NewInt(1), NextUpdate: own.NotAfter}, own, key)
			writePEM(t, dir, "revoked.pem", "X509 CRL", revoked, err)

			program(t, dir, "openssl", "req", "-in", "request.pem", "-verify", "-noout")
			program(t, dir, "openssl", "verify", "-CAfile", "own.pem", "-CRLfile", "revoked.pem", "-crl_check", "leaf.pem")
			for _, version := range []string{"-tls1_2", "-tls1_3"} {
				address := serve(t, own, key)
				program(t, dir, "openssl", "s_client", version, "-connect", address, "-CAfile", "own.pem",
					"-verify_return_error", "-verify_hostname", "custodian")
			}
		})
	}
}

// serve answers one TLS connection.
func serve(t *testing.T, own *x509.Certificate, key crypto.Signer) string {
	t.Helper()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{own.Raw}, PrivateKey: key}}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		conn.Write([]byte("hello\n"))
		conn.Read(make([]byte, 1)) // until openssl closes the connection
	}()
	return listener.Addr().String()
}

// OpenSSH reads a user certificate that a key signed, and logs in with it at a host that
// has the same key.
func TestOpenSSHTakesTheirSignatures(t *testing.T) {
	testtier.Programs(t, "ssh", "ssh-keygen")
	for name, key := range signers() {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			authority, err := ssh.NewSignerFromSigner(key)
			if err != nil {
				t.Fatal(err)
			}
			public, private, _ := ed25519.GenerateKey(rand.Reader)
			user, err := ssh.NewPublicKey(public)
			if err != nil {
				t.Fatal(err)
			}
			certificate := &ssh.Certificate{
				Key: user, CertType: ssh.UserCert, KeyId: "tables", ValidPrincipals: []string{"custodian"}, ValidBefore: ssh.CertTimeInfinity,
			}
			if err := certificate.SignCert(rand.Reader, authority); err != nil {
				t.Fatal(err)
			}
			block, err := ssh.MarshalPrivateKey(private, "")
			if err != nil {
				t.Fatal(err)
			}
			write(t, dir, "user", pem.EncodeToMemory(block))
			write(t, dir, "user-cert.pub", ssh.MarshalAuthorizedKey(certificate))
			if said := program(t, dir, "ssh-keygen", "-L", "-f", "user-cert.pub"); !strings.Contains(said, ssh.FingerprintSHA256(authority.PublicKey())) {
				t.Errorf("ssh-keygen names another authority:\n%s", said)
			}

			address := host(t, authority)
			write(t, dir, "known", fmt.Appendf(nil, "custodian %s", ssh.MarshalAuthorizedKey(authority.PublicKey())))
			_, port, _ := net.SplitHostPort(address)
			said := program(t, dir, "ssh", "-F", "none", "-p", port, "-i", "user", "-o", "CertificateFile=user-cert.pub", "-o", "IdentitiesOnly=yes",
				"-o", "UserKnownHostsFile=known", "-o", "GlobalKnownHostsFile=none", "-o", "StrictHostKeyChecking=yes", "-o", "HostKeyAlias=custodian",
				"-o", "BatchMode=yes", "custodian@127.0.0.1", "anything")
			if !strings.Contains(said, "welcome tables") {
				t.Errorf("ssh says %q", said)
			}
		})
	}
}

// host starts an SSH server for one connection. Its key is also the authority for its users.
func host(t *testing.T, authority ssh.Signer) string {
	t.Helper()
	checker := &ssh.CertChecker{IsUserAuthority: func(key ssh.PublicKey) bool { return bytes.Equal(key.Marshal(), authority.PublicKey().Marshal()) }}
	config := &ssh.ServerConfig{PublicKeyCallback: func(meta ssh.ConnMetadata, key ssh.PublicKey) (*ssh.Permissions, error) {
		certificate, ok := key.(*ssh.Certificate)
		if !ok {
			return nil, fmt.Errorf("no certificate")
		}
		_, err := checker.Authenticate(meta, key)
		return &ssh.Permissions{Extensions: map[string]string{"who": certificate.KeyId}}, err
	}}
	config.AddHostKey(authority)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		raw, err := listener.Accept()
		if err != nil {
			return
		}
		defer raw.Close()
		conn, channels, requests, err := ssh.NewServerConn(raw, config)
		if err != nil {
			return
		}
		go ssh.DiscardRequests(requests)
		for channel := range channels {
			session, asked, err := channel.Accept()
			if err != nil {
				return
			}
			for request := range asked {
				request.Reply(request.Type == "exec", nil)
				if request.Type == "exec" {
					fmt.Fprintln(session, "welcome", conn.Permissions.Extensions["who"])
					session.SendRequest("exit-status", false, ssh.Marshal(struct{ Status uint32 }{0}))
					session.Close()
				}
			}
		}
	}()
	return listener.Addr().String()
}
