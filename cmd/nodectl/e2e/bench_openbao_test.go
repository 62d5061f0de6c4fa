package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// openBao is a cluster of three OpenBao servers on loopback: integrated storage, TLS, and otherwise the defaults.
type openBao struct {
	b             *testing.B
	program, dir  string
	certificate   serverCertificate
	nodes         []*baoNode
	unseal, token string
	names         keyNames
}

type baoNode struct {
	config, address string
	cmd             *exec.Cmd
}

// openBaoVariable names OpenBao's program.
const openBaoVariable = "KEYCUSTODIAN_OPENBAO"

// baoAudit must be the same at all servers, so the path is relative to the folder of each.
const baoAudit = `
audit "file" "file" {
  options { file_path = "audit.jsonl" }
}`

func startOpenBao(b *testing.B, on disk, audited bool) *openBao {
	program := os.Getenv(openBaoVariable)
	if program == "" {
		b.Skipf("set %s to the path of bao", openBaoVariable)
	}
	o := &openBao{b: b, program: on(b, program), dir: b.TempDir(), certificate: newServerCertificate(b)}
	audit := ""
	if audited {
		audit = baoAudit
	}
	for i := range 3 {
		data, cluster := filepath.Join(o.dir, fmt.Sprint(i)), proctest.FreeAddress(b)
		n := &baoNode{config: filepath.Join(data, "config.hcl"), address: proctest.FreeAddress(b)}
		o.nodes = append(o.nodes, n)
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
`+audit, n.address, cluster, o.certificate.file, data, i), 0o600))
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
		o.eventually(n, "sys/storage/raft/join",
			map[string]string{"leader_api_addr": "https://" + o.nodes[0].address, "leader_ca_cert": o.certificate.pem}, nil)
		o.open(n)
	}
	for name, kind := range map[string]string{"signs": "ecdsa-p256", "encrypts": "aes256-gcm96"} {
		o.eventually(o.leader(), "transit/keys/"+name, map[string]string{"type": kind}, nil)
	}
	if audited {
		_, err := os.Stat(filepath.Join(filepath.Dir(o.leader().config), "audit.jsonl"))
		must(b, err)
	}
	var health struct{ Version string }
	must(b, o.client(o.leader()).call(b.Context(), http.MethodGet, "sys/health", nil, &health))
	fmt.Println("openbao:", health.Version)
	return o
}

func (o *openBao) start(n *baoNode) {
	n.cmd = exec.Command(o.program, "server", "-config", n.config)
	n.cmd.Dir, n.cmd.Env = filepath.Dir(n.config), []string{"HOME=" + o.dir}
	must(o.b, proctest.StartChild(n.cmd))
}

// startProxy runs bao proxy until the benchmark ends, and returns a client of its socket. Like nodectl agent, the proxy
// authenticates for its callers and forwards their requests to the leader. At the default log level, it would log every
// request. Its cache is disabled, because it does not store Transit responses.
func (o *openBao) startProxy(b *testing.B) transit {
	dir, err := os.MkdirTemp("", "p") // the path of a socket must be short
	must(b, err)
	b.Cleanup(func() { os.RemoveAll(dir) })
	must(b, os.WriteFile(filepath.Join(dir, "token"), []byte(o.token), 0o600))
	must(b, os.WriteFile(filepath.Join(dir, "proxy.hcl"), fmt.Appendf(nil, `
log_level = "warn"
vault {
  address = "https://%s"
  ca_cert = %q
}
auto_auth {
  method "token_file" { config = { token_file_path = "token" } }
}
api_proxy { use_auto_auth_token = true }
listener "unix" {
  address     = "vault"
  tls_disable = true
}`, o.leader().address, o.certificate.file), 0o600))
	proxy := exec.CommandContext(b.Context(), o.program, "proxy", "-config", "proxy.hcl")
	proxy.Dir, proxy.Env, proxy.Stderr = dir, []string{"HOME=" + dir}, os.Stderr
	must(b, proctest.StartChild(proxy))
	b.Cleanup(func() { proxy.Wait() })
	c := pooled(agentClient(dir))
	proctest.Eventually(b, "OpenBao's proxy has authenticated", func(ctx context.Context) error {
		return c.call(ctx, http.MethodGet, "transit/keys/signs", nil, nil)
	})
	return c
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
	return o.certificate.client(o.b, n.address, o.token)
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
