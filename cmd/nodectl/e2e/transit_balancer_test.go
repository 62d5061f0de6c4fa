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
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Behind nginx with the manual's configuration, callers that repeat nothing lose no use of a key while each node
// restarts, is killed or hangs. Half of them have a token, and half a session.
func TestRollingRestartBehindNginx(t *testing.T) {
	testtier.Programs(t, "nginx")
	t.Parallel()
	p, certificate := proctest.StartCluster(t, 3), newServerCertificate(t)
	public := p.CreateKey("transit/signs")
	p.Nodectl(nil, "key", "create", "transit/encrypts", "--type", "aes-256")
	ports := openTransitPorts(p, certificate)
	address, accessLog := startBalancer(t, slices.Collect(maps.Values(ports)), certificate, nil)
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
	hung := p.Leader()
	hung.Pause()
	awaitLogged(hung, passedOn)
	hung.Resume()
	awaitLogged(hung, answered)
	stop()
	must(t, load.Wait())
	t.Logf("%d uses of keys", 3*rounds.Load())
}

// With the manual's configuration, nginx abandons a hung node for a key operation or a lookup. It waits longer for a
// creation or rotation, and never repeats one that has timed out. The test shortens only that long timeout.
func TestTimeoutsBehindNginx(t *testing.T) {
	testtier.Programs(t, "nginx")
	t.Parallel()
	const slowDelay, failoverTimeout = 11 * time.Second, 10 * time.Second
	certificate := newServerCertificate(t)

	// The fake nodes delay the first attempt of each request: for a key named slow by slowDelay, and otherwise forever.
	var mu sync.Mutex
	attempts := map[string]int{}
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		mu.Lock()
		attempts[r.Method+r.URL.Path]++
		isFirst := attempts[r.Method+r.URL.Path] == 1
		mu.Unlock()
		switch {
		case !isFirst || r.URL.Path == "/v1/sys/health":
		case strings.Contains(r.URL.Path, "/slow"):
			time.Sleep(slowDelay)
		default:
			<-r.Context().Done()
		}
		w.Write(body)
	})
	var nodes []string
	for range 3 {
		nodes = append(nodes, serveTLS(t, certificate, handler))
	}
	address, _ := startBalancer(t, nodes, certificate, map[string]string{"proxy_read_timeout 150s": "proxy_read_timeout 20s"})

	c := certificate.client(t, address, "")
	var requests sync.WaitGroup
	for _, test := range []struct {
		method, path string
		attempts     int
		timesOut     bool
	}{
		{method: "PUT", path: "transit/decrypt/hung", attempts: 2},
		{method: "POST", path: "transit/sign/hung", attempts: 2},
		{method: "GET", path: "transit/keys/hung", attempts: 2},
		{method: "POST", path: "transit/keys/slow", attempts: 1},
		{method: "PUT", path: "team/transit/keys/slow/rotate", attempts: 1},
		{method: "PUT", path: "transit/keys/hung", attempts: 1, timesOut: true},
		{method: "POST", path: "transit/keys/hung/rotate", attempts: 1, timesOut: true},
	} {
		requests.Go(func() {
			start := time.Now()
			echo, err := c.send(t.Context(), test.method, test.path, []byte("{}"))
			if took := time.Since(start); test.attempts > 1 && took > failoverTimeout {
				t.Errorf("%+v took %v", test, took)
			}
			timedOut := err != nil && strings.Contains(err.Error(), "504 Gateway")
			if timedOut != test.timesOut || (!timedOut && string(echo) != "{}") {
				t.Errorf("%+v: %q, %v", test, echo, err)
			}
			mu.Lock()
			defer mu.Unlock()
			if got := attempts[test.method+"/v1/"+test.path]; got != test.attempts {
				t.Errorf("%+v: %d attempts", test, got)
			}
		})
	}
	requests.Wait()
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

// startBalancer runs nginx with the block in docs/integration/transit.md, of which it changes only addresses, paths
// and the texts in changes.
func startBalancer(
	t *testing.T, nodes []string, certificate serverCertificate, changes map[string]string,
) (address, accessLog string) {
	dir, address := t.TempDir(), proctest.FreeAddress(t)
	settings := fmt.Sprintf(balancerSettings, readPage(t, "integration/transit.md").find("proxy_pass"))
	replace := func(example, own string) {
		if !strings.Contains(settings, example) {
			t.Fatalf("no %q in\n%s", example, settings)
		}
		settings = strings.ReplaceAll(settings, example, own)
	}
	replace("listen 8200", "listen "+address)
	for i, node := range nodes {
		replace(fmt.Sprintf("10.0.0.%d:8200", i+1), node)
	}
	for example, own := range changes {
		replace(example, own)
	}
	for _, file := range []string{"fullchain.pem", "privkey.pem", "nodes-ca.pem"} {
		settings = strings.ReplaceAll(settings, "/etc/nginx/"+file, certificate.file) // unless changes has replaced it
	}
	must(t, os.WriteFile(filepath.Join(dir, "conf"), []byte(settings), 0o600))
	args := []string{"-p", dir, "-c", "conf", "-e", "stderr"}
	if out, err := exec.Command("nginx", append(args, "-t")...).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	var log bytes.Buffer
	nginx := exec.CommandContext(t.Context(), "nginx", args...)
	nginx.Stderr, nginx.SysProcAttr = &log, devcmd.ChildAttributes()
	nginx.Cancel = func() error { return nginx.Process.Signal(syscall.SIGTERM) } // also stops any workers
	must(t, proctest.StartChild(nginx))
	t.Cleanup(func() {
		if nginx.Wait(); t.Failed() {
			t.Logf("log of nginx:\n%s", log.Bytes()[max(0, log.Len()-2000):])
		}
	})
	c := certificate.client(t, address, "")
	proctest.Eventually(t, "nginx answers", func(ctx context.Context) error {
		_, err := c.send(ctx, http.MethodGet, "sys/health", nil)
		return err
	})
	return address, filepath.Join(dir, "access")
}

func TestALowLimitOnOpenFilesIsLogged(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	n := p.Nodes[0]
	n.Program = withDescriptors(t, t.TempDir(), 1024)
	openTransitPorts(p, newServerCertificate(t))
	if log := n.LogTail(); !strings.Contains(log, "limit on open files") || !strings.Contains(log, "LimitNOFILE") {
		t.Errorf("the log has no warning:\n%s", log)
	}
}
