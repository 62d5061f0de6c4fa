package e2e

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// BenchmarkRebuild loses all machines of a cluster with as many AES as ECDSA keys. It reports the seconds that
// cluster setup --from takes, the nodes' processor time for a key, and the seconds until every device has proven all keys.
func BenchmarkRebuild(b *testing.B) {
	if *benchProgram == "" {
		b.Skip("needs -program: use make performance ROWS=Rebuild")
	}
	former, next, keys := startBenchNodes(b), startBenchNodes(b), scaled(*benchKeys)
	former.Nodectl(nil, "person", "new", "bob", "--dir", former.Dir, "--no-passphrase")
	former.Nodectl(nil, "person", "new", "alice", "--dir", former.Dir)
	former.Nodectl(nil, former.setupCommand(former)...)
	leader := former.Leader()
	former.withAES = true
	rate(b, newCallers(b, 32, func() caller { return former.creates(former.NewClient(leader)) }), keys-32)
	former.Nodectl(nil, "cluster", "backup", "--out", former.Path("last.backup"))
	for _, n := range former.Nodes {
		n.Kill()
	}

	next.Key = former.Key
	must(b, os.Rename(former.Path("cluster.json"), next.Path("cluster.json"))) // it verifies the backup
	setup := append(next.setupCommand(former), "--escrow", former.Path("alice.escrow"),
		"--from", former.Path("last.backup"))
	for i, person := range []string{"alice", "bob"} {
		go next.enterEscrow(b, next.Nodes[i], former.Path(person))
	}
	began := time.Now()
	next.measureCommand(b, setup...)
	next.awaitProven(b)
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(float64(keys), "keys")
	b.ReportMetric(time.Since(began).Seconds(), "proven-s")
	b.ReportMetric(1000*clusterTime(b, next.Cluster).Seconds()/float64(keys), "cpu-ms/key")
	if got := next.keys(b); got != keys {
		b.Errorf("%d of %d keys", got, keys)
	}
}

// startBenchNodes starts three nodes that are in no cluster.
func startBenchNodes(b *testing.B) *benchCluster {
	return &benchCluster{Cluster: proctest.StartNodes(b, 3, func(p *proctest.Cluster) { p.Program = *benchProgram })}
}

// setupCommand prepares the nodes, and returns the command with which the alice of another folder sets them up.
func (p *benchCluster) setupCommand(people *benchCluster) []string {
	args := []string{"--key", people.Path("alice.pem"), "cluster", "setup", "--dir", p.Dir, "--yes"}
	for _, n := range p.Nodes {
		code := p.Nodectl(nil, "node", "setup", "--config", n.Config(), "--operator", people.Path("alice.person"))
		args = append(args, strings.TrimSpace(code))
	}
	return append(args, people.Path("alice.person"), people.Path("bob.person"))
}

// enterEscrow enters a person's escrow file as soon as the node takes it.
func (p *benchCluster) enterEscrow(b *testing.B, n *proctest.Node, person string) {
	for b.Context().Err() == nil {
		if p.command(b, "--addr", n.Socket(), "dkek", "import",
			"--escrow", person+".escrow", "--identity", person+".key", "--with", "alice,bob").Run() == nil {
			return
		}
		time.Sleep(250 * time.Millisecond)
	}
}
