package clients

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// token serves a cluster's keys to p11-kit's client module, as nodectl agent does.
type token struct {
	*testing.T
	custodian    custodian.Custodian
	socket       string
	certificates string // a folder
	stop         func()

	mu     sync.Mutex
	offers map[byte]bool // versions of the protocol that clients have offered
}

func serveToken(t *testing.T, socket string) *token {
	s := &token{
		T: t, custodian: custodian.FromClient(nodetest.Start(t, 1).Client()), socket: socket, certificates: t.TempDir(),
		stop: func() {}, offers: map[byte]bool{},
	}
	t.Cleanup(func() { s.stop() })
	s.restart()
	return s
}

// restart stops the agent, and starts another one with the same keys on the same socket.
func (s *token) restart() {
	s.Helper()
	s.stop()
	server, err := pkcs11.New(pkcs11.Config{Custodian: s.custodian, Certificates: s.certificates, Report: func(operation, subject string, err error) {
		if err != nil {
			s.Logf("%s %s: %v", operation, subject, err)
		}
	}})
	if err != nil {
		s.Fatal(err)
	}
	listener, err := net.Listen("unix", s.socket)
	if err != nil {
		s.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var connections sync.WaitGroup
	connections.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			connections.Go(func() { server.Serve(ctx, &noted{Conn: conn, by: s}) })
		}
	})
	s.stop = sync.OnceFunc(func() {
		listener.Close()
		cancel()
		connections.Wait()
	})
}

// noted is a connection that records its first byte: the version that the client offers.
type noted struct {
	net.Conn
	by   *token
	once sync.Once
}

func (c *noted) Read(to []byte) (int, error) {
	n, err := c.Conn.Read(to)
	if n > 0 {
		c.once.Do(func() {
			c.by.mu.Lock()
			defer c.by.mu.Unlock()
			c.by.offers[to[0]] = true
		})
	}
	return n, err
}

func (s *token) create(name, kind string, usage ...api.Verb) crypto.PublicKey {
	s.Helper()
	key, err := s.custodian.CreateKey(s.Context(), api.KeyCreateRequest{Name: name, Type: kind, Usage: usage})
	if err != nil {
		s.Fatal(err)
	}
	public, err := x509.ParsePKIXPublicKey(key.Versions[0].Public)
	if err != nil {
		s.Fatal(err)
	}
	return public
}

// shortDir returns a folder with a short path, as a socket needs it.
func shortDir(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "p11")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// clientModule returns the path of p11-kit's client module in the system below a folder.
func clientModule(t *testing.T, root string) string {
	t.Helper()
	found, _ := filepath.Glob(root + "/usr/lib/*/pkcs11/p11-kit-client.so")
	if len(found) != 1 {
		t.Fatalf("want one client module of p11-kit below %s/, and found %q", root, found)
	}
	return strings.TrimPrefix(found[0], root)
}

// providerSettings is OpenSSL's configuration, with the path of p11-kit's module left open.
const providerSettings = `openssl_conf = settings
[settings]
providers = providers
[providers]
default = own
pkcs11 = pkcs11
[own]
activate = 1
[pkcs11]
pkcs11-module-path = %s
activate = 1
`

// Since version 0.25.6 p11-kit encodes the parameters of mechanisms differently, and derives
// with another call. node/agent/pkcs11 tests the version of Debian 12.
func TestReleasesOfP11Kit(t *testing.T) {
	for release, offer := range map[string]byte{"trixie": 1, "forky": 2} {
		t.Run(release, func(t *testing.T) {
			root := debian(t, release, "p11-kit-modules", "gnutls-bin", "opensc", "openssl", "pkcs11-provider")
			s := serveToken(t, filepath.Join(root, "agent"))
			module := clientModule(t, root)
			inside := func(program string, arguments ...string) string {
				t.Helper()
				c := exec.CommandContext(t.Context(), program, arguments...)
				c.Dir, c.Env = "/", []string{"P11_KIT_SERVER_ADDRESS=unix:path=/agent", "OPENSSL_CONF=/provider.cnf"}
				c.SysProcAttr = &syscall.SysProcAttr{Chroot: root}
				out, err := c.CombinedOutput()
				if err != nil {
					t.Errorf("%s %v: %v\n%s", program, arguments, err, out)
				}
				return string(out)
			}

			ec := s.create("ec", "ecdsa-p256").(*ecdsa.PublicKey)
			public := s.create("rsa", "rsa-2048").(*rsa.PublicKey)
			list := inside("/usr/bin/p11tool", "--provider", module, "--list-all", "pkcs11:token=keycustodian")
			for _, want := range []string{"id=%65%63%40%31;object=ec;type=private", "id=%72%73%61%40%31;object=rsa;type=private", "object=ec;type=public"} {
				if !strings.Contains(list, want) {
					t.Errorf("p11tool does not show %s:\n%s", want, list)
				}
			}
			for _, test := range [][]string{
				{"pkcs11:object=ec;type=private"}, {"pkcs11:object=rsa;type=private"}, {"pkcs11:object=rsa;type=private", "--sign-params", "rsa-pss"},
			} {
				if out := inside("/usr/bin/p11tool", append([]string{"--provider", module, "--test-sign"}, test...)...); strings.Count(out, "ok") < 2 {
					t.Errorf("p11tool --test-sign %v:\n%s", test, out)
				}
			}

			// tool uses a key with pkcs11-tool, and returns the output.
			tool := func(id string, input []byte, arguments ...string) []byte {
				t.Helper()
				write(t, root, "input", string(input))
				os.Remove(filepath.Join(root, "output"))
				inside("/usr/bin/pkcs11-tool", append([]string{
					"--module", module, "--id", hex.EncodeToString([]byte(id)), "--input-file", "/input", "--output-file", "/output",
				}, arguments...)...)
				output, _ := os.ReadFile(filepath.Join(root, "output"))
				return output
			}
			text := []byte("text")
			digest := sha256.Sum256(text)
			for mechanism, input := range map[string][]byte{"ECDSA": digest[:], "ECDSA-SHA256": text} {
				if !ecdsa.VerifyASN1(ec, digest[:], tool("ec@1", input, "--sign", "--mechanism", mechanism, "--signature-format", "openssl")) {
					t.Errorf("%s: the signature is wrong", mechanism)
				}
			}
			info := append([]byte("\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20"), digest[:]...)
			for mechanism, input := range map[string][]byte{"RSA-PKCS": info, "SHA256-RSA-PKCS": text} {
				if err := rsa.VerifyPKCS1v15(public, crypto.SHA256, digest[:], tool("rsa@1", input, "--sign", "--mechanism", mechanism)); err != nil {
					t.Errorf("%s: %v", mechanism, err)
				}
			}
			for _, pss := range [][]string{{"RSA-PKCS-PSS", "--hash-algorithm", "SHA256"}, {"SHA256-RSA-PKCS-PSS"}} {
				input := text
				if len(pss) > 1 {
					input = digest[:]
				}
				if err := rsa.VerifyPSS(public, crypto.SHA256, digest[:],
					tool("rsa@1", input, append([]string{"--sign", "--mechanism"}, pss...)...), nil); err != nil {
					t.Errorf("%s: %v", pss[0], err)
				}
			}
			// OpenSSL 3 uses the keys through a provider, without the engine that Debian 12
			// has.
			write(t, root, "provider.cnf", fmt.Sprintf(providerSettings, module))
			write(t, root, "input", string(text))
			openssl := func(key string, options ...string) []byte {
				t.Helper()
				inside("/usr/bin/openssl", append([]string{
					"pkeyutl", "-sign", "-inkey", "pkcs11:object=" + key + ";type=private", "-rawin", "-digest", "sha256", "-in", "/input", "-out", "/output",
				}, options...)...)
				signature, _ := os.ReadFile(filepath.Join(root, "output"))
				return signature
			}
			if !ecdsa.VerifyASN1(ec, digest[:], openssl("ec")) {
				t.Error("pkcs11-provider, ECDSA: the signature is wrong")
			}
			if err := rsa.VerifyPKCS1v15(public, crypto.SHA256, digest[:], openssl("rsa")); err != nil {
				t.Errorf("pkcs11-provider, PKCS #1 v1.5: %v", err)
			}
			if err := rsa.VerifyPSS(public, crypto.SHA256, digest[:],
				openssl("rsa", "-pkeyopt", "rsa_padding_mode:pss", "-pkeyopt", "rsa_pss_saltlen:digest"), nil); err != nil {
				t.Errorf("pkcs11-provider, PSS: %v", err)
			}

			sealed, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public, text, nil)
			if err != nil {
				t.Fatal(err)
			}
			if opened := tool("rsa@1", sealed, "--decrypt", "--mechanism", "RSA-PKCS-OAEP", "--hash-algorithm", "SHA256"); !bytes.Equal(opened, text) {
				t.Errorf("OAEP: %q", opened)
			}

			if _, err := s.custodian.CreateKey(t.Context(), api.KeyCreateRequest{Name: "aes", Type: "aes-256"}); err != nil {
				t.Fatal(err)
			}
			encrypted, err := s.custodian.Encrypt(t.Context(), "aes", text, []byte("more"))
			if err != nil {
				t.Fatal(err)
			}
			nonce, rest := encrypted.Ciphertext[:12], encrypted.Ciphertext[12:]
			if opened := tool("aes@1", rest, "--decrypt", "--mechanism", "AES-GCM", "--iv", hex.EncodeToString(nonce),
				"--aad", hex.EncodeToString([]byte("more")), "--tag-bits-len", "128"); !bytes.Equal(opened, text) {
				t.Errorf("AES-GCM: %q", opened)
			}

			own, err := s.create("agree", "ecdsa-p256", api.VerbDerive).(*ecdsa.PublicKey).ECDH()
			if err != nil {
				t.Fatal(err)
			}
			peer, err := ecdh.P256().GenerateKey(rand.Reader)
			if err != nil {
				t.Fatal(err)
			}
			der, err := x509.MarshalPKIXPublicKey(peer.PublicKey())
			if err != nil {
				t.Fatal(err)
			}
			want, err := peer.ECDH(own)
			if err != nil {
				t.Fatal(err)
			}
			if got := tool("agree@1", der, "--derive", "--mechanism", "ECDH1-DERIVE"); !bytes.Equal(got, want) {
				t.Errorf("ECDH: %x, want %x", got, want)
			}

			for id, kind := range map[string]string{"01": "EC:secp256r1", "02": "rsa:2048"} {
				inside("/usr/bin/pkcs11-tool", "--module", module, "--keypairgen", "--key-type", kind, "--id", id, "--label", kind)
				if _, err := s.custodian.Key(t.Context(), "id-"+id); err != nil {
					t.Errorf("%s: %v", kind, err)
				}
			}

			s.stop()
			if len(s.offers) != 1 || !s.offers[offer] {
				t.Errorf("p11-kit offers the versions %v of its protocol, want %d", s.offers, offer)
			}
		})
	}
}
