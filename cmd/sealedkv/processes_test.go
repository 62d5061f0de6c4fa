package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	nodeapi "github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/raftfsm"
)

// childSetting is the environment variable that makes the test binary a process of the
// database: "sealed" for the real one, "plain" without encryption.
const childSetting = "SEALEDKV_TEST_PROCESS"

func TestMain(m *testing.M) {
	kind := os.Getenv(childSetting)
	if kind == "" {
		m.Run()
		os.RemoveAll(programFolder)
		return
	}
	go func() { // ends with the test, however the test ends: its stdin is then closed
		io.Copy(io.Discard, os.Stdin)
		os.Exit(1)
	}()
	if kind == "sealed" {
		main()
		return
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	c, err := parseFlags(os.Args[1:])
	if err == nil {
		err = run(ctx, c, func(keys *raftfsm.FSM) sealer { return plain{keys} })
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// programFolder has nodectl, once it is built.
var programFolder string

// buildNodectl builds nodectl for all tests.
var buildNodectl = sync.OnceValue(func() (err error) {
	if programFolder, err = os.MkdirTemp("", "sealedkv"); err != nil {
		return err
	}
	if out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", programFolder, "../nodectl").CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
})

// plain is a sealer that does not encrypt.
type plain struct{ keys *raftfsm.FSM }

func (plain) Seal(_ context.Context, value, _ []byte) ([]byte, error) { return value, nil }
func (plain) Open(_ context.Context, value, _ []byte) ([]byte, error) { return value, nil }
func (p plain) Propose(ctx context.Context, entry []byte, _ ...[]byte) (any, error) {
	return p.keys.Propose(ctx, entry)
}

// settleTime limits the wait for a step. The machine may be busy, so only a step that hangs
// takes this long.
const settleTime = 5 * time.Minute

// cluster is a database of processes on loopback, each with an address and a folder.
type cluster struct {
	t     testing.TB
	dir   string
	peers string
	nodes []*process
}

type process struct {
	name, address string
	program       string // the test binary if empty
	cmd           *exec.Cmd
	stdin         io.Closer
}

// networks counts the clusters of this test run. Each cluster has its own network 127.x.y.0.
var networks atomic.Uint32

// newNetwork returns the start of a cluster's addresses.
func newNetwork() string {
	var run [1]byte
	rand.Read(run[:])
	return fmt.Sprintf("127.%d.%d.", 1+run[0]%250, byte(networks.Add(1)))
}

func startCluster(t testing.TB, kind string, names ...string) *cluster {
	return startProgram(t, "", kind, names...)
}

func startProgram(t testing.TB, program, kind string, names ...string) *cluster {
	c := &cluster{t: t, dir: t.TempDir()}
	network := newNetwork()
	var peers []string
	for i, name := range names {
		p := &process{name: name, program: program, address: fmt.Sprint(network, i+1)}
		peers = append(peers, name+"="+p.address)
		c.nodes = append(c.nodes, p)
		seal := make([]byte, 32)
		rand.Read(seal)
		if err := os.WriteFile(c.path(name+".seal"), seal, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	c.peers = strings.Join(peers, ",")
	t.Cleanup(func() {
		for _, p := range c.nodes {
			p.end(os.Kill)
		}
		if t.Failed() {
			for _, p := range c.nodes {
				said, _ := os.ReadFile(c.path(p.name + ".log"))
				t.Logf("%s said:\n%s", p.name, said)
			}
		}
	})
	for _, p := range c.nodes {
		c.start(p, kind)
	}
	return c
}

func (c *cluster) path(name string) string { return filepath.Join(c.dir, name) }

func (c *cluster) start(p *process, kind string) {
	c.t.Helper()
	log, err := os.OpenFile(c.path(p.name+".log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		c.t.Fatal(err)
	}
	defer log.Close()
	p.cmd = exec.Command(cmp.Or(p.program, os.Args[0]),
		"--dir", c.path(p.name), "--name", p.name, "--peers", c.peers, "--seal-source", "file:"+c.path(p.name+".seal"))
	p.cmd.Env = append(os.Environ(), childSetting+"="+kind)
	p.cmd.Stdout, p.cmd.Stderr = log, log
	p.stdin, err = p.cmd.StdinPipe()
	if err == nil {
		err = p.cmd.Start()
	}
	if err != nil {
		c.t.Fatal(err)
	}
}

func (p *process) end(how os.Signal) {
	if p.cmd != nil {
		p.cmd.Process.Signal(how)
		p.cmd.Wait()
		p.cmd = nil
	}
}

// ask sends one request to a process, which may redirect it to the leader.
func (c *cluster) ask(p *process, method, path string, body []byte) (int, []byte, error) {
	request, err := http.NewRequestWithContext(c.t.Context(), method, "http://"+net.JoinHostPort(p.address, apiPort)+path, bytes.NewReader(body))
	if err != nil {
		c.t.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	return response.StatusCode, answer, err
}

// must repeats a request until the answer is OK, as a client does while another process becomes
// the leader.
func (c *cluster) must(p *process, method, path string, body []byte) []byte {
	c.t.Helper()
	var answer []byte
	eventually(c.t, method+" "+path+" at "+p.name, func() error {
		status, said, err := c.ask(p, method, path, body)
		if err == nil && status != http.StatusOK {
			err = fmt.Errorf("%d %s", status, said)
		}
		answer = said
		return err
	})
	return answer
}

// eventually repeats what needs a leader, or another state of other processes, until it succeeds.
func eventually(t testing.TB, what string, do func() error) {
	t.Helper()
	for start := time.Now(); ; time.Sleep(20 * time.Millisecond) {
		err := do()
		if err == nil {
			return
		}
		if time.Since(start) > settleTime {
			t.Fatalf("%s: %v", what, err)
		}
	}
}

// nodectl runs a command of the operator. at is the process on whose machine the operator is,
// or nil.
func (c *cluster) nodectl(at *process, args ...string) (string, error) {
	if at != nil {
		args = append([]string{"--addr", "unix:" + c.path(at.name+"/custodian/socket")}, args...)
	}
	cmd := exec.CommandContext(c.t.Context(), filepath.Join(programFolder, "nodectl"), append([]string{"--timeout", settleTime.String()}, args...)...)
	cmd.Env = append(os.Environ(), "NODECTL_CLUSTER="+c.path("cluster.json"), "NODECTL_KEY="+c.path("alice.pem"))
	var prose bytes.Buffer
	cmd.Stderr = &prose
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("nodectl %s: %w\n%s", strings.Join(args, " "), err, &prose)
	}
	return string(out), err
}

func (c *cluster) mustNodectl(at *process, args ...string) string {
	c.t.Helper()
	out, err := c.nodectl(at, args...)
	if err != nil {
		c.t.Fatal(err)
	}
	return out
}

// begin makes the custodian of the process that leads a cluster of its own, and returns that process.
func (c *cluster) begin() *process {
	c.t.Helper()
	if err := buildNodectl(); err != nil {
		c.t.Fatal(err)
	}
	c.mustNodectl(nil, "person", "new", "alice", "--dir", c.dir, "--no-passphrase")
	first := c.leader()
	public, err := x509.MarshalPKIXPublicKey(c.operatorKey().Public())
	c.check(err)
	created, err := c.socket(first).ClusterInit(c.t.Context(), nodeapi.InitRequest{
		Name: "keycustodian", Approvals: 1, Operators: []nodeapi.OperatorKey{{Name: "alice", Public: public}},
	})
	c.check(err)
	file := client.ClusterFile{Format: client.ClusterFormat, Cluster: created.Cluster, Operators: &created.Operators}
	c.check(file.Write(c.path("cluster.json")))
	return first
}

func (c *cluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("%v\n%s", err, operator.Hint(err))
	}
}

func (c *cluster) operatorKey() crypto.Signer {
	content, err := os.ReadFile(c.path("alice.pem"))
	c.check(err)
	key, err := client.ParseKey(content)
	c.check(err)
	return key
}

// operator connects as alice, with her cluster file as it is now.
func (c *cluster) operator() *operator.Operator {
	op, err := operator.Dial(operator.Config{Path: c.path("cluster.json"), Signer: c.operatorKey()})
	c.check(err)
	c.t.Cleanup(op.Close)
	return op
}

// socket connects to the socket of a process's custodian.
func (c *cluster) socket(p *process) *client.Client {
	socket, err := client.New(client.Config{Addresses: []string{"unix:" + c.path(p.name+"/custodian/socket")}})
	c.check(err)
	c.t.Cleanup(socket.Close)
	return socket
}

// join lets the custodian of a process join with a token that op makes.
func (c *cluster) join(op *operator.Operator, p *process) {
	c.t.Helper()
	token, _, err := op.CreateJoinToken(c.t.Context(), nodeapi.TokenCreateRequest{Name: p.name}, "")
	c.check(err)
	_, err = c.socket(p).ClusterJoin(c.t.Context(), nodeapi.JoinRequest{Token: token})
	c.check(err)
}

// startSealed starts a database, and makes its custodians a cluster with a key. It calls single routes,
// which every release has.
func startSealed(t testing.TB, names ...string) *cluster {
	t.Helper()
	return startCluster(t, "sealed", names...).setUp()
}

func (c *cluster) setUp() *cluster {
	first := c.begin()
	for _, p := range c.nodes {
		if p != first {
			c.join(c.operator(), p)
		}
	}
	c.mustNodectl(nil, "cluster", "refresh")
	c.mustNodectl(nil, "cluster", "accept", "--yes")
	op := c.operator()
	opened, err := op.CreateDKEK(c.t.Context(), nodeapi.CreateDKEKRequest{})
	c.check(err)
	_, err = op.Wait(c.t.Context(), opened)
	c.check(err)
	c.mustNodectl(nil, "key", "create", custodianKey, "--type", "aes-256", "--usage", "encrypt,decrypt")
	return c
}

// leader waits for the process that leads. The others redirect requests to it.
func (c *cluster) leader() *process {
	c.t.Helper()
	client := http.Client{CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	var leader *process
	eventually(c.t, "find the leader", func() error {
		for _, p := range c.nodes {
			response, err := client.Get("http://" + net.JoinHostPort(p.address, apiPort) + "/values/")
			if err != nil {
				continue
			}
			response.Body.Close()
			to, err := response.Location()
			if err != nil {
				continue
			}
			if i := slices.IndexFunc(c.nodes, func(p *process) bool { return p.address == to.Hostname() }); i >= 0 {
				leader = c.nodes[i]
				return nil
			}
		}
		return errors.New("no process leads")
	})
	return leader
}
