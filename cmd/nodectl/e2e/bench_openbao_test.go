package e2e

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// transit is a client of Vault's API with one connection of its own.
type transit struct {
	http       *http.Client
	url, token string
}

// call sends a request. answer may be nil.
func (t transit) call(ctx context.Context, method, path string, body, answer any) error {
	content, err := json.Marshal(body)
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, method, t.url+"/v1/"+path, bytes.NewReader(content))
	if err != nil {
		return err
	}
	if t.token != "" {
		request.Header.Set("X-Vault-Token", t.token)
	}
	response, err := t.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if content, err = io.ReadAll(response.Body); err == nil && response.StatusCode >= 300 {
		err = fmt.Errorf("%s: %s: %s", path, response.Status, content)
	}
	if err != nil || answer == nil {
		return err
	}
	return json.Unmarshal(content, answer)
}

// openBao is a cluster of three OpenBao servers on loopback: integrated storage, TLS, and otherwise the defaults.
type openBao struct {
	b             *testing.B
	program, dir  string
	tls           *tls.Config
	nodes         []*baoNode
	unseal, token string
}

type baoNode struct {
	config, address string
	cmd             *exec.Cmd
}

func startOpenBao(b *testing.B, program string) *openBao {
	o := &openBao{b: b, program: program, dir: b.TempDir()}
	certificate := o.writeCertificate()
	for i := range 3 {
		n := &baoNode{config: filepath.Join(o.dir, fmt.Sprintf("%d.hcl", i)), address: proctest.FreeAddress(b)}
		o.nodes = append(o.nodes, n)
		data, cluster := filepath.Join(o.dir, fmt.Sprint(i)), proctest.FreeAddress(b)
		must(b, os.Mkdir(data, 0o700))
		must(b, os.WriteFile(n.config, fmt.Appendf(nil, `
api_addr     = "https://%[1]s"
cluster_addr = "https://%[2]s"
listener "tcp" {
  address         = %[1]q
  cluster_address = %[2]q
  tls_cert_file   = %[3]q
  tls_key_file    = %[3]q
}
storage "raft" {
  path    = %[4]q
  node_id = "%[5]d"
}
`, n.address, cluster, filepath.Join(o.dir, "tls.pem"), data, i), 0o600))
		o.start(n)
		b.Cleanup(n.kill)
	}
	var keys struct {
		Keys  []string `json:"keys"`
		Token string   `json:"root_token"`
	}
	o.eventually(o.nodes[0], "sys/init", map[string]int{"secret_shares": 1, "secret_threshold": 1}, &keys)
	o.unseal, o.token = keys.Keys[0], keys.Token
	o.open(o.nodes[0])
	o.eventually(o.nodes[0], "sys/mounts/transit", map[string]string{"type": "transit"}, nil)
	for _, n := range o.nodes[1:] {
		o.eventually(n, "sys/storage/raft/join", map[string]string{"leader_api_addr": "https://" + o.nodes[0].address, "leader_ca_cert": certificate}, nil)
		o.open(n)
	}
	o.awaitHealthy()
	return o
}

// writeCertificate writes the key and certificate of all servers, and returns the certificate.
func (o *openBao) writeCertificate() string {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(o.b, err)
	template := &x509.Certificate{NotAfter: time.Now().Add(24 * time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA: true, BasicConstraintsValid: true}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	must(o.b, err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	must(o.b, err)
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	must(o.b, os.WriteFile(filepath.Join(o.dir, "tls.pem"), append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}), certificate...), 0o600))
	o.tls = &tls.Config{RootCAs: x509.NewCertPool()}
	o.tls.RootCAs.AppendCertsFromPEM(certificate)
	return string(certificate)
}

func (o *openBao) start(n *baoNode) {
	n.cmd = exec.Command(o.program, "server", "-config", n.config)
	n.cmd.Env = []string{"HOME=" + o.dir}
	must(o.b, proctest.StartChild(n.cmd))
}

func (n *baoNode) kill() {
	n.cmd.Process.Kill()
	n.cmd.Wait()
}

// open unseals a server.
func (o *openBao) open(n *baoNode) {
	o.eventually(n, "sys/unseal", map[string]string{"key": o.unseal}, nil)
}

func (o *openBao) client(n *baoNode) transit {
	over := &http.Transport{TLSClientConfig: o.tls}
	o.b.Cleanup(over.CloseIdleConnections)
	return transit{&http.Client{Transport: over}, "https://" + n.address, o.token}
}

func (o *openBao) eventually(n *baoNode, path string, body, answer any) {
	c := o.client(n)
	proctest.Eventually(o.b, "OpenBao takes "+path, func(context.Context) error { return c.call(o.b.Context(), http.MethodPost, path, body, answer) })
}

// awaitHealthy waits until the cluster can lose a server.
func (o *openBao) awaitHealthy() {
	c := o.client(o.leader())
	proctest.Eventually(o.b, "OpenBao has three voters", func(ctx context.Context) error {
		var state struct {
			Data struct {
				Tolerance int `json:"failure_tolerance"`
			} `json:"data"`
		}
		if err := c.call(ctx, http.MethodGet, "sys/storage/raft/autopilot/state", nil, &state); err != nil || state.Data.Tolerance > 0 {
			return err
		}
		return errors.New("it can lose no server")
	})
}

func (o *openBao) leader() (leader *baoNode) {
	proctest.Eventually(o.b, "OpenBao has a leader", func(ctx context.Context) error {
		for _, n := range o.nodes {
			var said struct {
				Self bool `json:"is_self"`
			}
			if o.client(n).call(ctx, http.MethodGet, "sys/leader", nil, &said) == nil && said.Self {
				leader = n
				return nil
			}
		}
		return errors.New("no server leads")
	})
	return leader
}
