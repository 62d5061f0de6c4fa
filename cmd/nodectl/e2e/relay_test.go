package e2e

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// killsSetting is the environment variable for how often TestWebServers kills the agent.
const killsSetting = "KEYCUSTODIAN_KILLS"

// webHost is a machine with an agent of root, for web servers whose workers are www-data.
type webHost struct {
	t       *testing.T
	cluster *proctest.Cluster
	dir     string
	env     []string // with the client's key
	agent   *exec.Cmd
	held    *os.File // the agent's socket, if it stays open as with systemd
}

func newWebHost(t *testing.T, p *proctest.Cluster) *webHost {
	h := &webHost{t: t, cluster: p, dir: publicFolder(t)}
	h.env = []string{"PATH=" + h.dir + ":" + os.Getenv("PATH"), "NODECTL_CLUSTER=" + p.Path("cluster.json"), "NODECTL_KEY=" + p.Path("alice.pem")}
	installNodectl(t, h.dir)
	h.shell("mkdir certificates; MODULE=$(ls /usr/lib/*/pkcs11/p11-kit-client.so)\n" +
		strings.SplitAfter(readPage(t, "integration/agent-pkcs11.md").find("cat > openssl.cnf"), "\nEND\n")[0])
	t.Cleanup(func() {
		h.stopAgent(syscall.SIGKILL)
		if log := h.agentLog(); t.Failed() {
			t.Logf("log of the agent:\n%s", log[max(0, len(log)-4000):])
		}
	})
	h.startAgent()
	h.awaitToken()
	return h
}

func (h *webHost) shell(script string) string {
	h.t.Helper()
	c := exec.CommandContext(h.t.Context(), "sh", "-ec", script)
	c.Dir, c.Env = h.dir, h.env
	out, err := c.CombinedOutput()
	if err != nil {
		h.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

func (h *webHost) startAgent() {
	const command = "exec nodectl agent --dir keys --group www-data --protocols pkcs11 --prefix app/ --wait " +
		"--certificates certificates 2>> agent.log"
	h.agent = exec.Command("sh", "-c", command)
	if h.held != nil {
		h.agent = exec.Command("sh", "-c", "export LISTEN_PID=$$ LISTEN_FDS=1; "+command)
		h.agent.ExtraFiles = []*os.File{h.held}
	}
	h.agent.Dir, h.agent.Env = h.dir, h.env
	if err := h.agent.Start(); err != nil {
		h.t.Fatal(err)
	}
}

func (h *webHost) stopAgent(signal syscall.Signal) {
	h.agent.Process.Signal(signal)
	h.agent.Wait()
}

func (h *webHost) agentLog() string {
	log, _ := os.ReadFile(h.dir + "/agent.log")
	return string(log)
}

// holdSocket opens the socket for all later agents.
func (h *webHost) holdSocket() {
	path := h.dir + "/keys/pkcs11"
	os.Remove(path)
	listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if err != nil {
		h.t.Fatal(err)
	}
	h.held, err = listener.File()
	if err := errors.Join(err, os.Chown(path, 0, workerID), os.Chmod(path, 0o660)); err != nil {
		h.t.Fatal(err)
	}
	h.t.Cleanup(func() { h.held.Close(); listener.Close() })
}

// awaitToken waits until the agent lists keys.
func (h *webHost) awaitToken() {
	proctest.Eventually(h.t, "the agent answers", func(ctx context.Context) error {
		c := exec.CommandContext(ctx, "sh", "-c", listToken)
		c.Env = []string{"P11_KIT_SERVER_ADDRESS=unix:path=" + h.dir + "/keys/pkcs11"}
		return c.Run()
	})
}

const listToken = "p11tool --provider /usr/lib/*/pkcs11/p11-kit-client.so --list-all"

// relayed returns the variables of a server, which have no key.
func (h *webHost) relayed(patience time.Duration) []string {
	address := h.shell(`eval "$(nodectl agent --dir keys --env --relay --patience ` + patience.String() + `)"; printf %s "$P11_KIT_SERVER_ADDRESS"`)
	return []string{"P11_KIT_SERVER_ADDRESS=" + address, "OPENSSL_CONF=" + h.dir + "/openssl.cnf"}
}

// relays returns the live relays of the host.
func (h *webHost) relays() []process { return processesWith(h.relayLine()) }

func (h *webHost) relayLine() string { return "--relay\x00--dir\x00" + h.dir + "/" }

// certify makes a certificate for each of these versions.
func (h *webHost) certify(refs ...string) (keys []webKey) {
	for _, ref := range refs {
		key := webKey{uri: "pkcs11:id=" + url.QueryEscape(ref) + ";type=private", trusted: x509.NewCertPool()}
		key.certificate = filepath.Join(h.dir, "certificates", filepath.Base(ref)+".crt")
		h.shell(`eval "$(nodectl agent --dir keys --env --relay --patience 5m)"; OPENSSL_CONF=openssl.cnf openssl req -new -x509 -engine pkcs11 ` +
			`-keyform engine -key '` + key.uri + `' -subj /CN=localhost -addext subjectAltName=DNS:localhost -out ` + key.certificate)
		if text, err := os.ReadFile(key.certificate); err != nil || !key.trusted.AppendCertsFromPEM(text) {
			h.t.Fatalf("no certificate for %s: %v", ref, err)
		}
		keys = append(keys, key)
	}
	return keys
}

func (h *webHost) startServers(env []string, keys []webKey) (servers []*webServer) {
	for _, kind := range []string{"nginx", "event", "prefork"} {
		servers = append(servers, startWebServer(h.t, kind, env, keys))
	}
	return servers
}

// stopServers also checks that no relay is left.
func (h *webHost) stopServers(servers []*webServer) {
	for _, s := range servers {
		s.stop()
	}
	awaitNone(h.t, h.relayLine())
}

// webLoad makes handshakes without end with each key of each server. None may fail.
type webLoad struct {
	t      *testing.T
	paused sync.RWMutex
	made   []atomic.Int64
	stop   func()
}

func startWebLoad(t *testing.T, servers []*webServer) *webLoad {
	const clients = 2 // as many as there are keys
	l := &webLoad{t: t, made: make([]atomic.Int64, clients*len(servers))}
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for i := range l.made {
		running.Go(func() {
			for pace := time.Tick(20 * time.Millisecond); ctx.Err() == nil; <-pace {
				l.paused.RLock()
				err := servers[i/clients].handshake(ctx, i%clients)
				l.paused.RUnlock()
				if err != nil && ctx.Err() == nil {
					t.Error(err)
				}
				l.made[i].Add(1)
			}
		})
	}
	l.stop = func() { cancel(); running.Wait() }
	t.Cleanup(l.stop)
	return l
}

// goesOn waits until every client has begun and ended a further handshake, and returns the number of all.
func (l *webLoad) goesOn(after string) (all int64) {
	l.t.Helper()
	before := make([]int64, len(l.made))
	for i := range l.made {
		before[i] = l.made[i].Load()
		all += before[i]
	}
	proctest.Eventually(l.t, "handshakes go on after "+after, func(context.Context) error {
		for i := range l.made {
			if l.made[i].Load() < before[i]+2 {
				return fmt.Errorf("client %d waits", i)
			}
		}
		return nil
	})
	if l.t.Failed() {
		l.t.Fatalf("handshakes have failed after %s", after)
	}
	return all
}

// without pauses the load, because a server may itself drop a connection at a reload.
func (l *webLoad) without(do func()) {
	l.paused.Lock()
	defer l.paused.Unlock()
	do()
}

// Real nginx and Apache, with their workers as another user, and an RSA and a P-256 key each.
func TestWebServers(t *testing.T) {
	testtier.Programs(t, "apache2", "nginx", "openssl", "p11tool", "pkcs11-tool")
	testtier.Files(t, "/usr/lib/*/pkcs11/p11-kit-client.so", "/usr/lib/*/engines-3/pkcs11.so")
	testtier.Root(t)
	t.Parallel()
	cluster := func(t *testing.T) *proctest.Cluster {
		t.Parallel()
		p := proctest.StartCluster(t, 1)
		p.Nodectl(nil, "key", "create", "app/ec", "--type", "ecdsa-p256")
		return p
	}
	t.Run("no handshake fails", func(t *testing.T) { noHandshakeFails(newWebHost(t, cluster(t))) })
	t.Run("outages end", func(t *testing.T) { outagesEnd(newWebHost(t, cluster(t))) })
	t.Run("other programs", func(t *testing.T) {
		h := newWebHost(t, cluster(t))
		sameToken(h)
		waitOutlasts(h)
		stdioEndsAtSIGTERM(h)
	})
}

func noHandshakeFails(h *webHost) {
	t := h.t
	kills, err := strconv.Atoi(cmp.Or(os.Getenv(killsSetting), "36"))
	if err != nil {
		t.Fatal(err)
	}
	h.cluster.Nodectl(nil, "key", "create", "app/rsa", "--type", "rsa-2048")
	servers := h.startServers(h.relayed(proctest.SettleTime), h.certify("app/ec@1", "app/rsa@1"))
	load := startWebLoad(t, servers)
	load.goesOn("the start")
	load.without(func() { reload(servers) })
	load.goesOn("the first reload")

	installNodectl(t, h.dir)
	h.stopAgent(syscall.SIGTERM)
	h.startAgent()
	load.goesOn("an upgrade")
	for _, program := range []string{"nginx", "apache2"} {
		if log := h.agentLog(); !slices.ContainsFunc(strings.Split(log, "\n"), func(line string) bool {
			return strings.Contains(line, "program="+program+" ") && strings.Contains(line, " uid=33 protocol=pkcs11 operation=sign")
		}) {
			t.Errorf("the log does not name %s", program)
		}
	}
	for i := range kills {
		if h.stopAgent(syscall.SIGKILL); i == kills/2 {
			h.holdSocket()
		}
		h.startAgent()
		load.goesOn(fmt.Sprintf("kill %d", i+1))
	}

	load.without(func() { // new workers first look for their keys after the rotation
		reload(servers)
		h.shell("nodectl key rotate app/ec; nodectl key rotate app/rsa")
	})
	load.goesOn("a rotation")
	load.without(func() { reload(servers) })
	load.goesOn("a reload after the rotation")
	rotated := h.certify("app/ec@2", "app/rsa@2")
	load.without(func() {
		for _, s := range servers {
			s.configure(rotated)
		}
		reload(servers)
	})
	t.Logf("%d handshakes in %d kills, %d relays", load.goesOn("a reload with the new versions"), kills, len(h.relays()))
	load.stop()

	proctest.Eventually(t, "every relay has its own name", func(context.Context) error { // a new one is nodectl until it has started
		for _, relay := range h.relays() {
			if relay.name != "pkcs11-relay" {
				return fmt.Errorf("a relay is called %s", relay.name)
			}
		}
		return nil
	})
	worker := exec.Command("cat", h.cluster.Path("alice.pem"))
	worker.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: workerID, Gid: workerID}}
	if err := worker.Run(); !errors.As(err, new(*exec.ExitError)) {
		t.Errorf("a worker that reads the client's key gets %v", err)
	}
	h.stopServers(servers)
}

// outagesEnd checks what docs/integration/agent-pkcs11.md says about servers during an outage.
func outagesEnd(h *webHost) {
	t := h.t
	keys := h.certify("app/ec@1")
	servers := h.startServers(h.relayed(200*time.Millisecond), keys)
	direct := startWebServer(t, "nginx", []string{"P11_KIT_SERVER_ADDRESS=unix:path=" + h.dir + "/keys/pkcs11", servers[0].env[1]}, keys)
	serve := func(after string) {
		t.Helper()
		for _, s := range servers {
			proctest.Eventually(t, s.kind+" serves after "+after, s.serves)
		}
	}
	fail := func(during string) {
		t.Helper()
		var all sync.WaitGroup
		for _, s := range servers {
			all.Go(func() {
				if s.handshake(t.Context(), 0) == nil {
					t.Errorf("%s serves %s", s.kind, during)
				}
			})
		}
		all.Wait()
	}
	serve("the start")
	if err := direct.serves(t.Context()); err != nil {
		t.Errorf("without a relay: %v", err)
	}

	h.stopAgent(syscall.SIGTERM)
	fail("without an agent")
	servers[0].refusesReload() // nginx starts a new relay at its first reload
	reload(servers[1:])
	fail("after a reload without an agent")
	if servers[2].stop(); servers[2].tryStart() == nil {
		t.Error("Apache starts without an agent")
	}
	h.startAgent()
	h.awaitToken()
	servers[2].start()
	serve("the agent's return")
	reload(servers[:1])
	direct.stop()
	direct.start()
	if err := direct.serves(t.Context()); err != nil {
		t.Errorf("without a relay, after a restart: %v", err)
	}
	direct.stop()

	h.cluster.Nodes[0].Stop()
	reload(servers)
	os.Remove(h.dir + "/nodectl") // the new workers have no relays yet
	fail("without nodectl")
	installNodectl(t, h.dir)
	fail("without a cluster")
	h.cluster.Nodes[0].Start()
	serve("the cluster's return")

	for _, relay := range h.relays() {
		syscall.Kill(relay.pid, syscall.SIGKILL)
	}
	for _, s := range servers {
		s.stop()
		s.start()
	}
	serve("the loss of their relays, and a restart")
	h.stopServers(servers)
}

// sameToken compares what a program sees with and without a relay.
func sameToken(h *webHost) {
	h.cluster.Nodectl(nil, "key", "create", "other/ec", "--type", "ecdsa-p256")
	h.certify("app/ec@1")
	const list = "; " + listToken
	direct := h.shell(`eval "$(nodectl agent --dir keys --env)"` + list)
	relayed := h.shell(`ln -s keys "it's a \"name"; eval "$(nodectl agent --dir it* --env --relay --patience 5m)"` + list)
	if relayed != direct || !strings.Contains(relayed, "type=cert") || !strings.Contains(relayed, "serial=") || strings.Contains(relayed, "other/ec") {
		h.t.Errorf("through a relay:\n%s\nwithout:\n%s", relayed, direct)
	}
	h.cluster.Nodectl(nil, "key", "create", "app/rsa", "--type", "rsa-2048")
	said := h.shell(`eval "$(nodectl agent --dir keys --env --relay --patience 5m)"
		! pkcs11-tool --module /usr/lib/*/pkcs11/p11-kit-client.so --test`)
	if !strings.Contains(said, "CKR_KEY_FUNCTION_NOT_PERMITTED") {
		h.t.Errorf("pkcs11-tool --test without the legacy permission:\n%s", said)
	}
}

// waitOutlasts kills an agent while a signature waits for its approval.
func waitOutlasts(h *webHost) {
	h.cluster.Nodectl(nil, "key", "create", "app/ruled", "--type", "ecdsa-p256")
	h.cluster.Nodectl(nil, "key", "rule", "set", "app/ruled", "--approvals", "1", "--wait")
	sign := exec.CommandContext(h.t.Context(), "openssl", "dgst", "-engine", "pkcs11", "-keyform", "engine", "-sha256",
		"-sign", "pkcs11:object=app/ruled", "-out", "signature", "openssl.cnf")
	sign.Dir, sign.Env = h.dir, h.relayed(proctest.SettleTime)
	if err := sign.Start(); err != nil {
		h.t.Fatal(err)
	}
	waits := func(count int) (found [][]string) {
		proctest.Eventually(h.t, "the call waits", func(context.Context) error {
			if found = logged.FindAllStringSubmatch(h.agentLog(), -1); len(found) < count {
				return errors.New(h.agentLog())
			}
			return nil
		})
		return found
	}
	waits(1)
	h.stopAgent(syscall.SIGKILL)
	h.startAgent()
	found := waits(2)
	if found[0][1] != found[1][1] {
		h.t.Errorf("two ceremonies: %q", found)
	}
	h.cluster.Nodectl(nil, "approve", found[0][1], "--file", h.dir+"/openssl.cnf", "--yes")
	if err := sign.Wait(); err != nil {
		h.t.Fatal(err)
	}
	h.shell("nodectl key public app/ruled > public; openssl dgst -sha256 -verify public -signature signature openssl.cnf")
}

// logged matches the ceremony in the agent's log.
var logged = regexp.MustCompile(`nodectl approve ([0-9a-f]+)`)

// stdioEndsAtSIGTERM keeps the input open, as a daemon does that has inherited it. p11-kit then waits without limit.
func stdioEndsAtSIGTERM(h *webHost) {
	ctx, cancel := context.WithTimeout(h.t.Context(), proctest.SettleTime)
	defer cancel()
	c := exec.CommandContext(ctx, h.dir+"/nodectl", "agent", "--stdio")
	c.Env = h.env
	in, noIn := c.StdinPipe()
	out, noOut := c.StdoutPipe()
	if err := errors.Join(noIn, noOut, c.Start()); err != nil {
		h.t.Fatal(err)
	}
	in.Write([]byte{0})
	out.Read(make([]byte, 1))
	if err := errors.Join(c.Process.Signal(syscall.SIGTERM), c.Wait()); err != nil {
		h.t.Error(err)
	}
}
