package e2e

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Every cluster of the benchmarks has these keys. At OpenBao they are in the mount transit.
const signingKey, encryptionKey = "transit/signs", "transit/encrypts"

var benchDigest = sha256.Sum256([]byte("bench"))

// keyNames gives each new key of a cluster its name.
type keyNames struct{ used atomic.Int64 }

func (n *keyNames) next() string { return keyName(int(n.used.Add(1)) - 1) }

func keyName(i int) string { return fmt.Sprintf("tenant-%07d", i) }

// benchCluster is three nodes that run a given build.
type benchCluster struct {
	*proctest.Cluster
	names   keyNames
	withAES bool // every second new key is an AES key
}

func startBenchCluster(b *testing.B, program string) *benchCluster {
	p := &benchCluster{Cluster: proctest.StartCluster(b, 3, func(p *proctest.Cluster) { p.Program = program })}
	p.Nodectl(nil, "key", "create", signingKey, "--type", "ecdsa-p256")
	p.Nodectl(nil, "key", "create", encryptionKey, "--type", "aes-256")
	return p
}

// benchClusters has the side this, and in a trial with another build the side against.
type benchClusters map[string]*benchCluster

func startBenchClusters(b *testing.B, on disk) benchClusters {
	if *benchProgram == "" {
		b.Skip("needs -program: use make performance")
	}
	all := benchClusters{"this": startBenchCluster(b, on(b, *benchProgram))}
	if *benchAgainst != "" {
		all["against"] = startBenchCluster(b, on(b, *benchAgainst))
	}
	return all
}

func (all benchClusters) awaitLoaded(b *testing.B) {
	for _, p := range all {
		p.awaitLoaded(b)
	}
}

// profile writes a CPU profile of each node under this load, if -profiles asks for that.
func (p *benchCluster) profile(b *testing.B, callers []caller) {
	if *benchProfile == "" {
		return
	}
	const length = 5 * time.Second
	dir := filepath.Join(*benchProfile, strings.TrimPrefix(b.Name(), "Benchmark"))
	must(b, os.MkdirAll(dir, 0o700))
	var profiling errgroup.Group
	for _, n := range p.Nodes {
		file := filepath.Join(dir, n.Name+".pprof")
		os.Remove(file) // that of an earlier run
		profiling.Go(p.command(b, "--addr", n.Socket(), "node", "profile", "--for", length.String(), "--out", file).Run)
	}
	rateFor(b, callers, length)
	must(b, profiling.Wait())
}

// creates returns a caller that makes keys with the Go client. It repeats a request as a program would, so that one
// pause of the machine does not end a long run.
func (p *benchCluster) creates(c *client.Client) caller {
	return func(ctx context.Context) (err error) {
		var id [16]byte
		rand.Read(id[:])
		request := api.KeyCreateRequest{Name: p.names.next(), Type: "ecdsa-p256"}
		if lastDigit := request.Name[len(request.Name)-1]; p.withAES && lastDigit%2 == 0 {
			request.Type = "aes-256"
		}
		for range 5 {
			if _, err = c.CreateKey(client.WithRequestID(ctx, id), request); err == nil {
				break
			}
		}
		return err
	}
}

// signs returns a caller that signs with the Go client's crypto.Signer.
func signs(b *testing.B, c *client.Client) caller {
	key, err := c.Key(b.Context(), signingKey)
	must(b, err)
	return func(context.Context) error {
		_, err := key.Sign(nil, benchDigest[:], crypto.SHA256)
		return err
	}
}

func signRequest(key string, digests int) api.SignRequest {
	return api.SignRequest{Key: key, Inputs: slices.Repeat([][]byte{benchDigest[:]}, digests), Hash: api.SHA256}
}

// fill makes keys until there are count, and waits until every device has proven them.
func (p *benchCluster) fill(b *testing.B, count int) {
	leader := p.Leader()
	writers := newCallers(b, 32, func() caller { return p.creates(p.NewClient(leader)) })
	rate(b, writers, count-p.keys(b))
	p.awaitProven(b)
}

func (p *benchCluster) keys(b *testing.B) (count int) {
	proctest.Eventually(b, "the cluster has a status", func(ctx context.Context) error {
		status, _, err := p.Client(p.Leader()).Status(ctx)
		count = status.Keys.Keys
		return err
	})
	return count
}

// awaitNode is proctest.Eventually for the steps that take longer with a million keys.
func awaitNode(b *testing.B, n *proctest.Node, pause time.Duration, done func() bool) {
	for began := time.Now(); !done(); time.Sleep(pause) {
		if !proctest.IsOpen(n.Exited) || time.Since(began) > 4*proctest.SettleTime {
			b.Fatalf("%s has ended or hangs:\n%s", n.Name, n.LogTail())
		}
	}
}

func (p *benchCluster) awaitDevices(b *testing.B, wanted func(api.DeviceDetails) bool, nodes ...*proctest.Node) {
	for _, n := range nodes {
		awaitNode(b, n, 100*time.Millisecond, func() bool {
			d, err := p.Client(n).DeviceInfo(b.Context(), api.DeviceQuery{})
			return err == nil && wanted(d)
		})
	}
}

// awaitLoaded waits until every device holds every key.
func (p *benchCluster) awaitLoaded(b *testing.B) {
	keys := p.keys(b)
	p.awaitDevices(b, func(d api.DeviceDetails) bool { return d.Keys >= keys }, p.Nodes...)
}

// awaitProven waits until every device has proven every key, and the cluster knows that.
func (p *benchCluster) awaitProven(b *testing.B) {
	keys := p.keys(b)
	p.awaitDevices(b, func(d api.DeviceDetails) bool {
		return d.Keys >= keys && d.Restored != nil && d.Restored.Done >= keys
	}, p.Nodes...)
}

// awaitSignature waits until a node signs in its own device, with the newest key that has an odd number. Such a key
// is never an AES key.
func (p *benchCluster) awaitSignature(b *testing.B, n *proctest.Node) {
	c, request := p.NewClient(n), signRequest(keyName(int(p.names.used.Load()-2)|1), 1)
	request.Here = true
	awaitNode(b, n, 20*time.Millisecond, func() bool {
		_, err := c.KeySign(b.Context(), request)
		return err == nil
	})
}

// command returns a command of the cluster's build, as alice. It ends with the benchmark at the latest.
func (p *benchCluster) command(b *testing.B, args ...string) *exec.Cmd {
	c := exec.CommandContext(b.Context(), p.Program, args...)
	c.Env = append(os.Environ(), "NODECTL_CLUSTER="+p.Path("cluster.json"), "NODECTL_KEY="+p.Path("alice.pem"))
	return c
}

// startAgent runs nodectl agent until the benchmark ends, and returns its folder. It asks the leader first.
func (p *benchCluster) startAgent(b *testing.B) string {
	dir, err := os.MkdirTemp("", "a") // the path of a socket must be short
	must(b, err)
	c := p.command(b, "--addr", p.Leader().Addr, "agent", "--dir", dir)
	must(b, c.Start())
	b.Cleanup(func() { c.Wait(); os.RemoveAll(dir) })
	proctest.Eventually(b, "the agent listens", func(context.Context) error {
		_, pkcs11 := os.Stat(filepath.Join(dir, "pkcs11"))
		_, vault := os.Stat(filepath.Join(dir, "vault"))
		return errors.Join(pkcs11, vault)
	})
	return dir
}
