package e2e

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/demo"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// Behind nginx with the manual's configuration, callers that repeat nothing lose no use of a key while each node
// restarts, and while one is killed. Half of them have a token, and half a session.
func TestRollingRestartBehindNginx(t *testing.T) {
	testtier.Programs(t, "nginx")
	t.Parallel()
	p, certificate := proctest.StartCluster(t, 3), newServerCertificate(t)
	public := p.CreateKey("transit/signs")
	p.Nodectl(nil, "key", "create", "transit/encrypts", "--type", "aes-256")
	ports := openTransitPorts(p, certificate)
	address, accessLog := startBalancer(t, p, ports, certificate)
	tokens := []string{addToken(p), addSession(p, certificate.client(t, address, ""))}

	running, stop := context.WithTimeout(t.Context(), proctest.SettleTime)
	defer stop()
	load, running := errgroup.WithContext(running)
	var rounds atomic.Int64
	for i := range 8 {
		c := certificate.client(t, address, tokens[i%2])
		load.Go(func() error {
			for pace := time.Tick(20 * time.Millisecond); running.Err() == nil; <-pace {
				if err := useKeys(t.Context(), c, public); err != nil {
					return fmt.Errorf("caller %d: %w", i, err)
				}
				rounds.Add(1)
			}
			return nil
		})
	}
	// awaitLogged waits until nginx has logged 20 more requests that it sent to this node first, with this result.
	awaitLogged := func(n *proctest.Node, result string) {
		count := func() int {
			lines, err := os.ReadFile(accessLog)
			must(t, err)
			return bytes.Count(lines, []byte("to "+ports[n]+result))
		}
		before := count()
		p.Eventually("nginx sends requests to "+n.Name, func(context.Context) error {
			if running.Err() != nil {
				t.Fatalf("the load has ended at %s: %v", n.Name, context.Cause(running))
			}
			if count() < before+20 {
				return errors.New("too few")
			}
			return nil
		})
	}
	const answered, passedOn = " 200\n", ", "
	restart := func(n *proctest.Node, end func(*proctest.Node)) {
		awaitLogged(n, answered)
		end(n)
		awaitLogged(n, passedOn)
		n.Restart()
		awaitLogged(n, answered)
	}
	for _, n := range p.Nodes {
		restart(n, (*proctest.Node).Stop)
	}
	restart(p.Leader(), (*proctest.Node).Kill)
	stop()
	must(t, load.Wait())
	t.Logf("%d uses of keys", 3*rounds.Load())
}

// useKeys signs, encrypts and decrypts a new message, and checks the results.
func useKeys(ctx context.Context, c transit, public crypto.PublicKey) error {
	var answer struct {
		Data struct{ Signature, Ciphertext, Plaintext string }
	}
	post := func(path, field, value string) error {
		return c.call(ctx, http.MethodPost, "transit/"+path, map[string]string{field: value}, &answer)
	}
	message := []byte(rand.Text())
	text, digest := base64.StdEncoding.EncodeToString(message), sha256.Sum256(message)
	if err := errors.Join(post("sign/signs", "input", text), post("encrypt/encrypts", "plaintext", text)); err != nil {
		return err
	}
	if err := post("decrypt/encrypts", "ciphertext", answer.Data.Ciphertext); err != nil {
		return err
	}
	signature, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(answer.Data.Signature, "vault:v1:"))
	if err != nil || !proctest.Verifies(public, digest[:], signature) || answer.Data.Plaintext != text {
		return proctest.ErrWrongAnswer
	}
	return nil
}

const balancerSettings = `daemon off; master_process off; pid pid; events {}
http {
log_format nodes 'to $upstream_addr $status'; access_log access nodes;
client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
%s}`

// startBalancer runs nginx with the block in docs/integration/transit.md, of which it changes only addresses and paths.
func startBalancer(
	t *testing.T, p *proctest.Cluster, ports map[*proctest.Node]string, certificate serverCertificate,
) (address, accessLog string) {
	dir, address := t.TempDir(), proctest.FreeAddress(t)
	settings := readPage(t, "integration/transit.md").find("proxy_pass")
	replace := func(example, own string) {
		if !strings.Contains(settings, example) {
			t.Fatalf("no %q in\n%s", example, settings)
		}
		settings = strings.ReplaceAll(settings, example, own)
	}
	replace("listen 8200", "listen "+address)
	for i, n := range p.Nodes {
		replace(fmt.Sprintf("10.0.0.%d:8200", i+1), ports[n])
	}
	for _, file := range []string{"fullchain.pem", "privkey.pem", "nodes-ca.pem"} {
		replace("/etc/nginx/"+file, certificate.file)
	}
	must(t, os.WriteFile(filepath.Join(dir, "conf"), fmt.Appendf(nil, balancerSettings, settings), 0o600))
	args := []string{"-p", dir, "-c", "conf", "-e", "stderr"}
	if out, err := exec.Command("nginx", append(args, "-t")...).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	var log bytes.Buffer
	nginx := exec.CommandContext(t.Context(), "nginx", args...)
	nginx.Stderr, nginx.SysProcAttr = &log, demo.ChildAttributes()
	must(t, proctest.StartChild(nginx))
	t.Cleanup(func() {
		if nginx.Wait(); t.Failed() {
			t.Logf("log of nginx:\n%s", log.Bytes()[max(0, log.Len()-2000):])
		}
	})
	c := certificate.client(t, address, "")
	p.Eventually("nginx answers", func(ctx context.Context) error {
		_, err := c.send(ctx, http.MethodGet, "sys/health", nil)
		return err
	})
	return address, filepath.Join(dir, "access")
}
