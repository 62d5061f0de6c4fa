package pkcs11_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// module is the module of p11-kit, from Debian's package p11-kit-modules.
var module = installed(modulePattern)

const (
	modulePattern = "/usr/lib/*/pkcs11/p11-kit-client.so"
	enginePattern = "/usr/lib/*/engines-3/pkcs11.so"
)

func installed(pattern string) string {
	if found, _ := filepath.Glob(pattern); len(found) > 0 {
		return found[0]
	}
	return pattern // testtier.Files then reports that it is missing
}

// rig is a cluster with an agent that serves its keys, and a folder for the programs that use
// them.
type rig struct {
	*testing.T
	custodian custodian.Custodian
	dir       string
	socket    string

	mu       sync.Mutex
	reported []string
}

// begin starts a cluster of one node, and serves its keys as an agent does.
func begin(t *testing.T, config pkcs11.Config) *rig {
	t.Helper()
	r := &rig{T: t}
	r.custodian, _ = config.Custodian.(custodian.Custodian)
	if r.custodian == nil {
		r.custodian = custodian.FromClient(nodetest.Start(t, 1).Client())
	}
	var err error
	if r.dir, err = os.MkdirTemp("", "p11"); err != nil { // a socket's path is short
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(r.dir) })
	r.socket = filepath.Join(r.dir, "socket")
	r.serve(config)
	return r
}

// serve opens the socket, and returns when it is open. It closes with the test.
func (r *rig) serve(config pkcs11.Config) {
	r.Helper()
	config.Custodian = r.custodian
	config.Report = func(operation, subject string, err error) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.reported = append(r.reported, strings.TrimSpace(operation+" "+subject))
		if err != nil {
			r.Logf("%s %s: %v", operation, subject, err)
		}
	}
	server, err := pkcs11.New(config)
	if err != nil {
		r.Fatal(err)
	}
	listener, err := net.Listen("unix", r.socket)
	if err != nil {
		r.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var connections sync.WaitGroup
	connections.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			connections.Go(func() {
				if err := server.Serve(ctx, conn); err != nil {
					r.Errorf("a connection ended with: %v", err)
				}
			})
		}
	})
	r.Cleanup(func() {
		listener.Close()
		cancel()
		connections.Wait()
	})
}

func (r *rig) create(spec api.KeyCreateRequest) api.Key {
	r.Helper()
	key, err := r.custodian.CreateKey(r.Context(), spec)
	if err != nil {
		r.Fatal(err)
	}
	return key
}

func (r *rig) write(name, content string) string {
	r.Helper()
	path := filepath.Join(r.dir, name)
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		r.Fatal(err)
	}
	return path
}

// command returns a command that runs in the rig's folder, with the settings for the module.
func (r *rig) command(ctx context.Context, name string, arguments ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, name, arguments...)
	command.Dir = r.dir
	command.Env = append(os.Environ(), "P11_KIT_SERVER_ADDRESS=unix:path="+r.socket, "OPENSSL_CONF="+filepath.Join(r.dir, "openssl.cnf"))
	return command
}

func (r *rig) try(name string, arguments ...string) (string, error) {
	out, err := r.command(r.Context(), name, arguments...).CombinedOutput()
	return string(out), err
}

// run is like try, but the program must succeed.
func (r *rig) run(name string, arguments ...string) string {
	r.Helper()
	out, err := r.try(name, arguments...)
	if err != nil {
		r.Fatalf("%s %s: %v\n%s", name, strings.Join(arguments, " "), err, out)
	}
	return out
}

func (r *rig) tool(arguments ...string) string {
	r.Helper()
	return r.run("pkcs11-tool", append([]string{"--module", module}, arguments...)...)
}

// signer signs with a key of the rig's cluster, for crypto/x509.
type signer struct {
	*rig
	ref    string
	public crypto.PublicKey
}

func (s signer) Public() crypto.PublicKey { return s.public }

func (s signer) Sign(_ io.Reader, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	return s.custodian.Sign(s.Context(), s.ref, digest, options)
}

func publicOf(t *testing.T, key api.Key, version uint32) crypto.PublicKey {
	t.Helper()
	public, err := x509.ParsePKIXPublicKey(key.Versions[version-1].Public)
	if err != nil {
		t.Fatal(err)
	}
	return public
}

// certify returns a certificate for the newest version of a key, which it signs itself, as PEM.
func (r *rig) certify(key api.Key) string {
	r.Helper()
	by := signer{r, custodian.Ref(key.Name, key.Newest), publicOf(r.T, key, key.Newest)}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(int64(key.Newest)), Subject: pkix.Name{CommonName: key.Name}, DNSNames: []string{"localhost"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, by.public, by)
	if err != nil {
		r.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

func hexID(ref string) string { return hex.EncodeToString([]byte(ref)) }

func TestPkcs11ToolSigns(t *testing.T) {
	testtier.Programs(t, "pkcs11-tool")
	testtier.Files(t, modulePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{})
	ec := r.create(api.KeyCreateRequest{Name: "ec", Type: "ecdsa-p256"})
	rsaKey := r.create(api.KeyCreateRequest{Name: "rsa", Type: "rsa-2048"})
	text := strings.Repeat("text", 10_000) // more than the program signs in one call
	digest := sha256.Sum256([]byte(text))
	r.write("text", text)
	r.write("digest", string(digest[:]))
	r.write("info", "\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20"+string(digest[:]))
	sign := func(id string, arguments ...string) []byte {
		t.Helper()
		r.tool(append([]string{"--sign", "--id", hexID(id), "-o", "signature"}, arguments...)...)
		signature, err := os.ReadFile(filepath.Join(r.dir, "signature"))
		if err != nil {
			t.Fatal(err)
		}
		return signature
	}
	if !ecdsa.VerifyASN1(publicOf(t, ec, 1).(*ecdsa.PublicKey), digest[:], sign("ec@1", "-m", "ECDSA", "--signature-format", "openssl", "-i", "digest")) {
		t.Error("ECDSA: the signature is wrong")
	}
	public := publicOf(t, rsaKey, 1).(*rsa.PublicKey)
	for mechanism, file := range map[string]string{"RSA-PKCS": "info", "SHA256-RSA-PKCS": "text"} {
		if err := rsa.VerifyPKCS1v15(public, crypto.SHA256, digest[:], sign("rsa@1", "-m", mechanism, "-i", file)); err != nil {
			t.Errorf("%s: %v", mechanism, err)
		}
	}
	if err := rsa.VerifyPSS(public, crypto.SHA256, digest[:],
		sign("rsa@1", "-m", "RSA-PKCS-PSS", "--hash-algorithm", "SHA256", "-i", "digest"), nil); err != nil {
		t.Errorf("PSS: %v", err)
	}
	sealed, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public, []byte("secret"), nil)
	if err != nil {
		t.Fatal(err)
	}
	r.write("sealed", string(sealed))
	r.tool("--decrypt", "--id", hexID("rsa@1"), "-m", "RSA-PKCS-OAEP", "--hash-algorithm", "SHA256", "-i", "sealed", "-o", "opened")
	if opened, err := os.ReadFile(filepath.Join(r.dir, "opened")); err != nil || string(opened) != "secret" {
		t.Errorf("OAEP: %q, %v", opened, err)
	}
}

// A key that a program makes is found by the ID and the label that it chose, even through
// another agent.
func TestPkcs11ToolMakesKeys(t *testing.T) {
	testtier.Programs(t, "pkcs11-tool")
	testtier.Files(t, modulePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{Prefix: "dns/"})
	r.create(api.KeyCreateRequest{Name: "other", Type: "ecdsa-p256"})
	r.tool("--keypairgen", "--key-type", "EC:secp384r1", "--id", "0102", "--label", "Zone É 1")
	if out, err := r.try("pkcs11-tool", "--module", module, "--keypairgen", "--key-type", "EC:secp384r1", "--id", "0102", "--label", "again"); err == nil ||
		!strings.Contains(out, "CKR_ATTRIBUTE_VALUE_INVALID") {
		t.Errorf("a second key of one ID: %v\n%s", err, out)
	}
	restarted := begin(t, pkcs11.Config{Custodian: r.custodian, Prefix: "dns/"})
	if list := restarted.tool("--list-objects"); strings.Count(list, " 0102") != 2 || strings.Count(list, "Zone É 1") != 2 || strings.Contains(list, "other") {
		t.Errorf("after a restart the objects are:\n%s", list)
	}
	digest := sha512.Sum384([]byte("text"))
	restarted.write("digest", string(digest[:]))
	restarted.tool("--sign", "--id", "0102", "-m", "ECDSA", "--signature-format", "openssl", "-i", "digest", "-o", "signature")
	signature, err := os.ReadFile(filepath.Join(restarted.dir, "signature"))
	if err != nil {
		t.Fatal(err)
	}
	key, err := r.custodian.Key(t.Context(), "dns/id-0102")
	if err != nil {
		t.Fatal(err)
	}
	if !ecdsa.VerifyASN1(publicOf(t, key, 1).(*ecdsa.PublicKey), digest[:], signature) {
		t.Error("another key signed")
	}
}

func TestP11toolLists(t *testing.T) {
	testtier.Programs(t, "p11tool")
	testtier.Files(t, modulePattern)
	t.Parallel()
	certificates := t.TempDir()
	r := begin(t, pkcs11.Config{Certificates: certificates})
	key := r.create(api.KeyCreateRequest{Name: "www", Type: "ecdsa-p256"})
	r.create(api.KeyCreateRequest{Name: "rsa", Type: "rsa-2048"})
	if err := os.WriteFile(filepath.Join(certificates, "www.crt"), []byte(r.certify(key)), 0o600); err != nil {
		t.Fatal(err)
	}
	list := r.run("p11tool", "--provider", module, "--list-all", "pkcs11:token=keycustodian")
	for _, want := range []string{"id=%77%77%77%40%31;object=www;type=private", "object=www;type=public", "object=www;type=cert", "Private key (RSA-2048)"} {
		if !strings.Contains(list, want) {
			t.Errorf("p11tool does not show %s:\n%s", want, list)
		}
	}
	if out := r.run("p11tool", "--provider", module, "--test-sign", "pkcs11:object=www;type=private"); !strings.Contains(out, "ok") {
		t.Errorf("p11tool --test-sign: %s", out)
	}
}

func TestSSH(t *testing.T) {
	testtier.Programs(t, "ssh-keygen")
	testtier.Files(t, modulePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{Prefix: "ssh/"})
	r.create(api.KeyCreateRequest{Name: "ssh/me", Type: "ecdsa-p256"})
	r.create(api.KeyCreateRequest{Name: "ssh/old", Type: "rsa-2048"})
	keys := r.run("ssh-keygen", "-D", module)
	if !strings.Contains(keys, "ssh/me") || !strings.Contains(keys, "ssh-rsa") {
		t.Fatalf("ssh-keygen -D shows:\n%s", keys)
	}
	r.write("ca.pub", strings.SplitAfter(keys, "\n")[0])
	r.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "user")
	r.run("ssh-keygen", "-q", "-D", module, "-s", "ca.pub", "-I", "me", "-n", "root", "user.pub")
	if shown := r.run("ssh-keygen", "-L", "-f", "user-cert.pub"); !strings.Contains(shown, "Signing CA: ECDSA") {
		t.Errorf("the certificate:\n%s", shown)
	}
}

// engine is the configuration of OpenSSL for libengine-pkcs11-openssl. init is set for
// programs that load the engine before they fork, as nginx does.
var engine = `openssl_conf = openssl_init
[openssl_init]
engines = engines
[engines]
pkcs11 = pkcs11
[pkcs11]
engine_id = pkcs11
MODULE_PATH = ` + module + `
init = 1
`

func TestOpenSSL(t *testing.T) {
	testtier.Programs(t, "openssl")
	testtier.Files(t, modulePattern, enginePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{})
	r.write("openssl.cnf", engine)
	r.write("text", "text")
	for name, kind := range map[string]string{"ec": "ecdsa-p256", "rsa": "rsa-2048"} {
		key := r.create(api.KeyCreateRequest{Name: name, Type: kind})
		r.write(name+".pub", string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: key.Versions[0].Public})))
		r.run("openssl", "dgst", "-engine", "pkcs11", "-keyform", "engine", "-sign", "pkcs11:object="+name, "-sha256", "-out", "signature", "text")
		r.run("openssl", "dgst", "-sha256", "-verify", name+".pub", "-signature", "signature", "text")
	}
	pss := []string{"-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest"}
	r.run("openssl", slices.Concat([]string{"dgst", "-engine", "pkcs11", "-keyform", "engine", "-sign", "pkcs11:object=rsa", "-sha256", "-out", "signature"},
		pss, []string{"text"})...)
	r.run("openssl", slices.Concat([]string{"dgst", "-sha256", "-verify", "rsa.pub", "-signature", "signature"}, pss, []string{"text"})...)
	r.run("openssl", "req", "-new", "-engine", "pkcs11", "-keyform", "engine", "-key", "pkcs11:object=ec", "-subj", "/CN=localhost", "-out", "request")
	r.run("openssl", "req", "-in", "request", "-verify", "-noout")
}

// The engine compares a URI with the list of private keys itself.
func TestOpenSSLAfterARotation(t *testing.T) {
	testtier.Programs(t, "openssl")
	testtier.Files(t, modulePattern, enginePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{})
	r.write("openssl.cnf", engine)
	r.create(api.KeyCreateRequest{Name: "www", Type: "ecdsa-p256"})
	key, err := r.custodian.RotateKey(t.Context(), "www")
	if err != nil {
		t.Fatal(err)
	}
	digest := sha256.Sum224([]byte("text"))
	for uri, version := range map[string]uint32{"id=www%401;object=www": 1, "id=www%401": 1, "object=www%401": 1, "object=www": 2} {
		r.run("openssl", "dgst", "-engine", "pkcs11", "-keyform", "engine", "-sign", "pkcs11:"+uri, "-sha224", "-out", "signature", r.write("text", "text"))
		signature, err := os.ReadFile(filepath.Join(r.dir, "signature"))
		if err != nil || !ecdsa.VerifyASN1(publicOf(t, key, version).(*ecdsa.PublicKey), digest[:], signature) {
			t.Errorf("%s does not sign with version %d: %v", uri, version, err)
		}
	}
}

// nginx forks its workers after it has loaded the keys. Each searches for its key again at its first
// handshake, here after a rotation.
func TestNginx(t *testing.T) {
	testtier.Programs(t, "nginx", "pkcs11-tool")
	testtier.Files(t, modulePattern, enginePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{})
	r.write("openssl.cnf", engine)
	configuration := `daemon off; master_process on; worker_processes 2; user root; pid nginx.pid; error_log stderr;
env P11_KIT_SERVER_ADDRESS; env OPENSSL_CONF;
events {}
http { access_log off; client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi; `
	for name, kind := range map[string]string{"ec": "ecdsa-p256", "rsa": "rsa-2048"} {
		certificate := r.write(name+".crt", r.certify(r.create(api.KeyCreateRequest{Name: name, Type: kind})))
		configuration += fmt.Sprintf(`
server { listen unix:%s ssl; ssl_protocols TLSv1.2 TLSv1.3; ssl_session_cache off; ssl_session_tickets off;
  ssl_certificate %s; ssl_certificate_key "engine:pkcs11:pkcs11:object=%s;type=private"; return 200 "good"; }`, filepath.Join(r.dir, name), certificate, name)
	}
	path := r.write("nginx.conf", configuration+"\n}\n")
	ctx, stop := context.WithCancel(context.Background())
	nginx := r.command(ctx, "nginx", "-p", r.dir, "-c", path)
	nginx.Cancel = func() error { return nginx.Process.Signal(syscall.SIGTERM) } // so that it ends its workers
	var said bytes.Buffer
	nginx.Stdout, nginx.Stderr = &said, &said
	if err := nginx.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() { nginx.Wait(); close(ended) }()
	t.Cleanup(func() {
		stop()
		<-ended
		if t.Failed() {
			t.Logf("nginx said:\n%s", said.String())
		}
	})
	if err := handshake(filepath.Join(r.dir, "ec"), tls.VersionTLS13, ended); err != nil {
		t.Fatal(err)
	}
	if _, err := r.custodian.RotateKey(t.Context(), "rsa"); err != nil {
		t.Fatal(err)
	}
	r.run("pkcs11-tool", "--module", module, "--list-objects") // a new program makes the token list the keys again
	var handshakes sync.WaitGroup
	for _, name := range []string{"ec", "rsa"} {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			for range 10 {
				handshakes.Go(func() {
					if err := handshake(filepath.Join(r.dir, name), version, ended); err != nil {
						t.Errorf("%s, TLS %#x: %v", name, version, err)
					}
				})
			}
		}
	}
	handshakes.Wait()
}

// handshake does a TLS handshake with a server that may still be starting.
func handshake(socket string, version uint16, ended <-chan struct{}) error {
	for {
		conn, err := net.Dial("unix", socket)
		if err != nil {
			select {
			case <-ended:
				return errors.New("nginx has ended")
			case <-time.After(50 * time.Millisecond):
				continue
			}
		}
		defer conn.Close()
		return tls.Client(conn, &tls.Config{InsecureSkipVerify: true, MinVersion: version, MaxVersion: version}).Handshake()
	}
}

// A program can fork after C_Initialize, and use threads in each process.
func TestForks(t *testing.T) {
	testtier.Programs(t, "gcc")
	testtier.Files(t, modulePattern, "/usr/include/p11-kit-1/p11-kit/pkcs11.h")
	t.Parallel()
	r := begin(t, pkcs11.Config{})
	r.create(api.KeyCreateRequest{Name: "ec", Type: "ecdsa-p256"})
	source, err := filepath.Abs("testdata/forks.c")
	if err != nil {
		t.Fatal(err)
	}
	r.run("gcc", "-Wall", "-I/usr/include/p11-kit-1", "-o", "forks", source, "-ldl", "-pthread")
	r.run("./forks", module, "ec")
}
