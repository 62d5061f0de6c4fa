package proctest

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Cluster is a cluster in which each node is a process on loopback. Dir has the files of an
// operator: cluster.json and alice.pem.
type Cluster struct {
	T     testing.TB
	Dir   string
	Nodes []*Node
	Key   crypto.Signer // alice's

	Disk      func(dir string) // makes a node's folder a separate disk; nil: it stays where it is
	Env       []string         // additional variables for every node
	Program   string           // program of the nodes; empty: the test program
	Addresses string           // addresses for nodectl; empty: those of cluster.json
	Short     bool             // runs also in a short run

	Clients map[string]*client.Client // by the nodes that they ask, see Client
	Tokens  []string                  // tokens that were made
	output  transcript                // output of nodectl
	Secrets []Secret                  // secrets that were imported or exported
}

// StartCluster starts count nodes, makes a cluster of them and deals the DKEK, through single
// routes. All processes end with the test.
func StartCluster(t testing.TB, count int, set ...func(*Cluster)) *Cluster {
	t.Helper()
	p := StartNodes(t, count, set...)
	p.Init(p.Nodes[0])
	for _, n := range p.Nodes[1:] {
		p.Join(n)
	}
	p.AwaitVoters()
	p.CreateDKEK()
	p.AwaitReady()
	return p
}

// StartNodes starts count nodes that are in no cluster yet.
func StartNodes(t testing.TB, count int, set ...func(*Cluster)) *Cluster {
	t.Helper()
	p := &Cluster{T: t, Dir: t.TempDir()}
	for _, set := range set {
		set(p)
	}
	if testing.Short() && !p.Short {
		t.Skip("takes long: in a short run only TestKillsUnderLoad has processes")
	}
	for i := range count {
		p.Nodes = append(p.Nodes, p.Add(fmt.Sprintf("node-%d", i+1)))
	}
	for _, n := range p.Nodes {
		n.AwaitUnsealed()
	}
	p.Nodectl(nil, "person", "new", "alice", "--dir", p.Dir, "--no-passphrase")
	p.LoadKey()
	return p
}

// LoadKey loads alice's key for the clients of this process.
func (p *Cluster) LoadKey() {
	p.T.Helper()
	a := &cli.App{Getenv: func(string) string { return "" }, Key: p.Path("alice.pem")}
	var err error
	if p.Key, err = a.LoadKey(p.T.Context()); err != nil {
		p.T.Fatal(err)
	}
}

// Init creates a cluster on a node, with alice as its operator, and writes her cluster file.
func (p *Cluster) Init(n *Node) {
	p.T.Helper()
	p.Route(n, "init", "--operator", p.Path("alice.person"))
}

// CreateDKEK generates the DKEK, and waits until the ceremony has succeeded.
func (p *Cluster) CreateDKEK() {
	p.T.Helper()
	p.Route(nil, "--timeout", SettleTime.String(), "create", "--reason", "first deal")
}

// Join makes a node join with a token.
func (p *Cluster) Join(n *Node, options ...string) {
	p.T.Helper()
	p.NewToken(options...)
	p.Route(n, "join", p.Path("token"))
}

// NewToken writes a token to the file token.
func (p *Cluster) NewToken(options ...string) {
	p.T.Helper()
	token := p.Route(nil, append([]string{"token"}, options...)...)
	p.Tokens = append(p.Tokens, token)
	if err := os.WriteFile(p.Path("token"), []byte(token), 0o600); err != nil {
		p.T.Fatal(err)
	}
}

// AwaitVoters waits until every node is a member with a vote. Alice accepts the new members.
func (p *Cluster) AwaitVoters() {
	p.T.Helper()
	p.Nodectl(nil, "cluster", "refresh")
	p.Nodectl(nil, "cluster", "accept", "--yes")
	p.Eventually("everybody has a vote", func(ctx context.Context) error {
		status, _, err := p.Client(p.Nodes[0]).Status(ctx)
		for _, m := range status.Members {
			if m.Suffrage != "voter" {
				return fmt.Errorf("%s is a %s", m.Name, m.Suffrage)
			}
		}
		if len(status.Members) != len(p.Nodes) {
			return errors.Join(err, fmt.Errorf("%d members", len(status.Members)))
		}
		return err
	})
}

// Path returns a path in the operator's folder.
func (p *Cluster) Path(name string) string { return filepath.Join(p.Dir, name) }

// Add makes a node's folder, seal secret and configuration, and starts the node. Its seal
// secret also seals the device.
func (p *Cluster) Add(name string) *Node {
	p.T.Helper()
	n := &Node{
		T: p.T, Name: name, Dir: p.Path(name), Seal: p.Path(name + ".seal"), Addr: FreeAddress(p.T), Program: p.Program,
	}
	key := secret.Random(secret.KeySize)
	defer key.Wipe()
	err := os.Mkdir(n.Dir, 0o700)
	if err == nil && p.Disk != nil {
		p.Disk(n.Dir)
	}
	key.With(func(b []byte) { err = errors.Join(err, secret.WriteFile(n.Seal, b)) })
	if err := errors.Join(err, n.Configure()); err != nil {
		p.T.Fatal(err)
	}
	n.Env = []string{ // used by builds with the tag faults
		"KEYCUSTODIAN_CRASH=" + n.FailpointFile(), "KEYCUSTODIAN_LIE=" + n.lieFile(),
		"KEYCUSTODIAN_TORN=" + n.TornFile(), "KEYCUSTODIAN_CLOCK=" + n.ClockFile(),
	}
	n.Env = append(n.Env, p.Env...)
	p.T.Cleanup(n.Kill)
	n.Start()
	return n
}

// AwaitReady waits until every node can use keys and hears from a majority.
func (p *Cluster) AwaitReady() {
	p.T.Helper()
	for _, n := range p.Nodes {
		n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	}
}

// Nodectl runs a command as alice and returns its output. With a node it uses that node's
// socket.
func (p *Cluster) Nodectl(at *Node, args ...string) string {
	p.T.Helper()
	code, out, stderr := p.Try(at, args...)
	if code != 0 {
		p.T.Fatalf("nodectl %s: exit %d\n%s%s", strings.Join(args, " "), code, out, stderr)
	}
	return out
}

// Try is Nodectl for commands that may fail. It also returns stderr.
func (p *Cluster) Try(at *Node, args ...string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	code = runNodectl(p.T, args, &out, &errs, p.environment(at))
	p.output.keep(out.String())
	p.output.keep(errs.String())
	return code, out.String(), errs.String()
}

// environment returns the variables of alice's commands. With a node they select that node's socket.
func (p *Cluster) environment(at *Node) map[string]string {
	env := map[string]string{
		"NODECTL_CLUSTER": p.Path("cluster.json"), "NODECTL_KEY": p.Path("alice.pem"), "NODECTL_ADDR": p.Addresses,
	}
	if at != nil {
		env["NODECTL_ADDR"] = at.Socket()
	}
	return env
}

// Client returns a client for alice, which asks these nodes in this order, or all. The same
// nodes get the same client: each client has connections of its own, and nodes refuse new ones
// of a caller that has too many.
func (p *Cluster) Client(nodes ...*Node) *client.Client {
	p.T.Helper()
	config := p.ClientConfig(nodes...)
	cacheKey := fmt.Sprint(config.Addresses, config.Members)
	if p.Clients[cacheKey] == nil {
		if p.Clients == nil {
			p.Clients = map[string]*client.Client{}
		}
		p.Clients[cacheKey] = p.NewClient(nodes...)
	}
	return p.Clients[cacheKey]
}

// NewClient returns a client with its own connections, which does not know yet which node
// answered last.
func (p *Cluster) NewClient(nodes ...*Node) *client.Client {
	p.T.Helper()
	c, err := client.New(p.ClientConfig(nodes...))
	if err != nil {
		p.T.Fatal(err)
	}
	p.T.Cleanup(c.Close)
	return c
}

// connect makes a client from the present cluster file. It asks the members in random order.
func (p *Cluster) connect(rng *rand.Rand) (*client.Client, error) {
	file, err := client.ReadClusterFile(p.Path("cluster.json"))
	if err != nil {
		return nil, err
	}
	addresses := file.Addresses()
	rng.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return client.New(client.Config{
		Cluster: file.Cluster.ID, Members: file.Fingerprints(), Key: p.Key, Addresses: addresses,
		Timeout: 10 * time.Second,
	})
}

// ClientConfig returns the configuration of such a client.
func (p *Cluster) ClientConfig(nodes ...*Node) client.Config {
	p.T.Helper()
	file, err := client.ReadClusterFile(p.Path("cluster.json"))
	if err != nil {
		p.T.Fatal(err)
	}
	if len(nodes) == 0 {
		nodes = p.Nodes
	}
	config := client.Config{
		Cluster: file.Cluster.ID, Members: file.Fingerprints(), Key: p.Key, Timeout: 10 * time.Second,
	}
	for _, n := range nodes {
		config.Addresses = append(config.Addresses, n.Addr)
	}
	return config
}
