//go:build pkcs11 && linux

package e2e

import (
	"bytes"
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	vendor "github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// BenchmarkAgent compares in turn how fast programs use keys: P-256 signatures over the nodes'
// own API, Vault's and PKCS #11, and TLS handshakes of nginx with its key in a file and in the
// cluster. Eight callers ask at a time.
func BenchmarkAgent(b *testing.B) {
	p := proctest.StartCluster(b, 3)
	m := newPrograms(b, p)
	p.Nodectl(nil, "key", "create", "transit/www", "--type", "ecdsa-p256")
	m.start(b, "nodectl", "agent", "--dir", m.home)
	m.run(b, "eval $(nodectl agent --dir . --env)", func(string) {})

	key, err := p.Client(p.Nodes...).Key(b.Context(), "transit/www")
	if err != nil {
		b.Fatal(err)
	}
	digest := sha256.Sum256([]byte("bench"))
	api := func() error { _, err := key.Sign(nil, digest[:], crypto.SHA256); return err }
	m.serve(b)
	measure(b, "handshakes/s", map[string]func() func() error{
		"file":  func() func() error { return m.handshake("file") },
		"agent": func() func() error { return m.handshake("agent") },
	})
	measure(b, "signatures/s", map[string]func() func() error{
		"api":    func() func() error { return api },
		"vault":  m.vaultSigner,
		"pkcs11": m.tokenSigner(b, digest[:]),
	})
}

// measure runs eight callers of each kind for a second, in turn, and reports the medians.
func measure(b *testing.B, unit string, kinds map[string]func() func() error) {
	const callers, rounds = 8, 7
	rates := map[string][]float64{}
	for range rounds {
		for kind, caller := range kinds {
			var done atomic.Int64
			var working sync.WaitGroup
			began := time.Now()
			for range callers {
				call := caller()
				working.Go(func() {
					for time.Since(began) < time.Second {
						if err := call(); err != nil {
							b.Errorf("%s: %v", kind, err)
							return
						}
						done.Add(1)
					}
				})
			}
			working.Wait()
			rates[kind] = append(rates[kind], float64(done.Load())/time.Since(began).Seconds())
		}
	}
	for kind, measured := range rates {
		b.ReportMetric(median(measured), kind+"-"+unit)
	}
	b.ReportMetric(0, "ns/op")
}

// start runs a program until the benchmark ends.
func (m *programs) start(b *testing.B, name string, args ...string) {
	b.Helper()
	ctx, stop := context.WithCancel(context.Background())
	c := exec.CommandContext(ctx, "env", append([]string{name}, args...)...) // env looks the program up in the PATH of m
	c.Cancel = func() error { return c.Process.Signal(syscall.SIGTERM) }
	c.Dir, c.Env = m.home, m.env
	if err := c.Start(); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { stop(); c.Wait() })
}

// vaultSigner signs with the requests of Vault's clients.
func (m *programs) vaultSigner() func() error {
	transport := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "unix", filepath.Join(m.home, "vault"))
	}}
	c := &http.Client{Transport: transport}
	return func() error {
		response, err := c.Post("http://localhost/v1/transit/sign/www", "application/json", bytes.NewReader([]byte(`{"input": "YmVuY2g="}`)))
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			return fmt.Errorf("status %d", response.StatusCode)
		}
		return nil
	}
}

// tokenSigner signs in this process with p11-kit's module, with a session for each caller.
func (m *programs) tokenSigner(b *testing.B, digest []byte) func() func() error {
	b.Setenv("P11_KIT_SERVER_ADDRESS", "unix:path="+filepath.Join(m.home, "pkcs11"))
	found, err := filepath.Glob("/usr/lib/*/pkcs11/p11-kit-client.so")
	if err != nil || len(found) == 0 {
		b.Fatalf("p11-kit's module: %v", err)
	}
	module := vendor.New(found[0])
	if err := module.Initialize(); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { module.Finalize(); module.Destroy() })
	slots, err := module.GetSlotList(true)
	if err != nil {
		b.Fatal(err)
	}
	template := []*vendor.Attribute{vendor.NewAttribute(vendor.CKA_CLASS, vendor.CKO_PRIVATE_KEY), vendor.NewAttribute(vendor.CKA_LABEL, "transit/www")}
	return func() func() error {
		session, err := module.OpenSession(slots[0], vendor.CKF_SERIAL_SESSION)
		if err != nil {
			b.Fatal(err)
		}
		if err := module.FindObjectsInit(session, template); err != nil {
			b.Fatal(err)
		}
		keys, _, err := module.FindObjects(session, 1)
		if err != nil || len(keys) == 0 || module.FindObjectsFinal(session) != nil {
			b.Fatalf("%d keys, %v", len(keys), err)
		}
		return func() error {
			if err := module.SignInit(session, []*vendor.Mechanism{vendor.NewMechanism(vendor.CKM_ECDSA, nil)}, keys[0]); err != nil {
				return err
			}
			_, err := module.Sign(session, digest)
			return err
		}
	}
}

// serve runs nginx with the key transit/www of the cluster, and with a key in a file.
func (m *programs) serve(b *testing.B) {
	m.run(b, `
eval "$(nodectl agent --dir . --env)"
module=$(ls /usr/lib/*/pkcs11/p11-kit-client.so)
printf '%s\n' 'openssl_conf = a' '[a]' 'engines = b' '[b]' 'pkcs11 = c' '[c]' 'engine_id = pkcs11' "MODULE_PATH = $module" 'init = 1' > openssl.cnf
export OPENSSL_CONF=$PWD/openssl.cnf
openssl req -new -x509 -engine pkcs11 -keyform engine -key pkcs11:object=transit/www -subj /CN=localhost -out agent.crt
openssl req -new -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout file.key -subj /CN=localhost -out file.crt
`, func(string) {})
	configuration := `daemon off; worker_processes 2; user root; pid nginx.pid; error_log stderr crit;
env P11_KIT_SERVER_ADDRESS; env OPENSSL_CONF;
events {}
http { access_log off; client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp; ssl_session_cache off;
`
	for name, key := range map[string]string{"file": "file.key", "agent": `"engine:pkcs11:pkcs11:object=transit/www;type=private"`} {
		configuration += fmt.Sprintf("server { listen unix:%s ssl; ssl_certificate %s.crt; ssl_certificate_key %s; return 200 ok; }\n", m.tls(name), name, key)
	}
	if err := os.WriteFile(filepath.Join(m.home, "nginx.conf"), []byte(configuration+"}\n"), 0o600); err != nil {
		b.Fatal(err)
	}
	m.start(b, "P11_KIT_SERVER_ADDRESS=unix:path="+m.home+"/pkcs11", "OPENSSL_CONF="+m.home+"/openssl.cnf", "nginx", "-p", m.home, "-c", "nginx.conf")
	for deadline := time.Now().Add(proctest.SettleTime); ; time.Sleep(50 * time.Millisecond) {
		if err := m.handshake("agent")(); err == nil {
			return
		} else if time.Now().After(deadline) {
			b.Fatal(err)
		}
	}
}

func (m *programs) tls(name string) string { return filepath.Join(m.home, strings.ToUpper(name)) }

func (m *programs) handshake(name string) func() error {
	return func() error {
		conn, err := net.Dial("unix", m.tls(name))
		if err != nil {
			return err
		}
		defer conn.Close()
		return tls.Client(conn, &tls.Config{InsecureSkipVerify: true}).Handshake()
	}
}
