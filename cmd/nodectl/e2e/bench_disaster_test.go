package e2e

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
)

// BenchmarkDisaster times an automatic backup, a device replacement and a restore from the backups, in a large cluster
// and in one with a tenth of the keys. To save time, the small cluster is measured while the large one is idle, during
// its pause between two backups.
func BenchmarkDisaster(b *testing.B) {
	if *benchProgram == "" {
		b.Skip("needs -program: use make performance ROWS=Disaster")
	}
	measure := func(size string, p *backedUpCluster) {
		row(b, size+"-backup", p.measureBackup)
		row(b, size+"-device", p.replaceDevice)
		row(b, size+"-restore", p.restore)
	}
	large := startBackedUpCluster(b, scaled(*benchKeys))
	measure("small", startBackedUpCluster(b, scaled(*benchKeys/10)))
	measure("large", large)
}

// backedUpCluster is a cluster with an escrow, whose nodes write backups with the default settings.
type backedUpCluster struct {
	*benchCluster
	first   *fsm.BackupSummary // the first node's first backup
	changed time.Time          // when the only key that is missing from that backup was acknowledged
}

// startEscrowedCluster sets up a cluster with an escrow for alice and bob, and fills it with equal numbers of AES and
// ECDSA keys.
func startEscrowedCluster(b *testing.B, program string, keys int) *benchCluster {
	p := startBenchNodes(b, program)
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "person", "new", "alice", "--dir", p.Dir, "--no-passphrase")
	p.runProgram(b, p.setupCommand(b, p)...)
	proctest.ShortenEscrowNames(b, p.Dir)
	p.withAES = true
	p.fill(b, keys)
	return p
}

// startBackedUpCluster is like startEscrowedCluster, and also enables backups. It creates one more key immediately
// after the first backup, which is when a change has to wait longest.
func startBackedUpCluster(b *testing.B, keys int) *backedUpCluster {
	p := &backedUpCluster{benchCluster: startEscrowedCluster(b, *benchProgram, keys)}
	for _, n := range slices.Backward(p.Nodes) { // the timed node is last, since it may write a backup at once
		n.Stop()
		n.Reconfigure("log-level:", "backup-dir: "+n.Dir+"/backups\nlog-level:")
		n.Restart()
	}
	file := p.awaitBackup(b, 0)
	must(b, p.creates(p.Client())(b.Context()))
	p.changed = time.Now()
	p.first = verifyBenchBackup(b, file)
	return p
}

// awaitBackup waits for the first node's backup with the given zero-based index, and returns its path.
func (p *backedUpCluster) awaitBackup(b *testing.B, index int) string {
	var files []string
	awaitNode(b, p.Nodes[0], 100*time.Millisecond, func() bool {
		files, _ = filepath.Glob(p.Nodes[0].Dir + "/backups/*.backup") // the pattern is valid
		return len(files) > index
	})
	return files[index]
}

func verifyBenchBackup(b *testing.B, path string) *fsm.BackupSummary {
	file, err := os.Open(path)
	must(b, err)
	defer file.Close()
	summary, err := fsm.VerifyBackup(file)
	must(b, err)
	return summary
}

// measureBackup reports the seconds until the newest key was in a backup, the minimum pause between backups, and the
// seconds that the node spent writing and verifying the file.
func (p *backedUpCluster) measureBackup(b *testing.B) {
	file := p.awaitBackup(b, 1)
	second, keys := verifyBenchBackup(b, file), p.first.State.Count(fsm.TableKeys)
	if got := second.State.Count(fsm.TableKeys); got != keys+1 {
		b.Fatalf("%s has %d keys, want %d", file, got, keys+1)
	}
	var stat unix.Stat_t
	must(b, unix.Stat(file, &stat))
	verified := time.Unix(stat.Ctim.Unix()) // the node renames the file after verifying it
	b.ReportMetric(float64(keys), "keys")
	b.ReportMetric(verified.Sub(p.changed).Seconds(), "s")
	b.ReportMetric(backuppolicy.Delay(p.first.State).Seconds(), "pause-s")
	b.ReportMetric(verified.Sub(time.UnixMilli(second.Time)).Seconds(), "write-s")
}

// restore kills all nodes, and restores the cluster from the first node's backups. It reports the seconds that cluster
// restore takes, the nodes' processor time per key, and the seconds until every device has proven all keys.
func (p *backedUpCluster) restore(b *testing.B) {
	p.awaitBackup(b, 1)
	next, keys := startBenchNodes(b, *benchProgram), p.keys(b)
	for _, n := range p.Nodes {
		n.Kill()
	}

	next.Key = p.Key
	must(b, os.Rename(p.Path("cluster.json"), next.Path("cluster.json"))) // it verifies the backup
	command := append(next.restoreCommand(p.benchCluster), "--escrow", p.Path("alice.escrow"),
		"--from", p.Nodes[0].Dir+"/backups")
	for i, person := range []string{"alice", "bob"} {
		go next.enterEscrow(b, next.Nodes[i], p.Path(person), "enter")
	}
	began := time.Now()
	next.measureCommand(b, command...)
	next.awaitProven(b)
	b.ReportMetric(time.Since(began).Seconds(), "proven-s")
	b.ReportMetric(1000*clusterTime(b, next.Cluster).Seconds()/float64(keys), "cpu-ms/key")
	if got := next.keys(b); got != keys {
		b.Errorf("%d of %d keys", got, keys)
	}
}

// startBenchNodes starts three nodes that are in no cluster.
func startBenchNodes(b *testing.B, program string) *benchCluster {
	return &benchCluster{Cluster: proctest.StartNodes(b, 3, func(p *proctest.Cluster) { p.Program = program })}
}

// setupCommand prepares the nodes, and returns the command with which the alice of another folder sets them up.
func (p *benchCluster) setupCommand(b *testing.B, people *benchCluster) []string {
	args := []string{"--key", people.Path("alice.pem"), "cluster", "setup", "--dir", p.Dir, "--yes"}
	for _, n := range p.Nodes {
		code := p.runProgram(b, "node", "setup", "--config", n.Config(), "--operator", people.Path("alice.person"))
		args = append(args, strings.TrimSpace(code))
	}
	return append(args, people.Path("alice.person"), people.Path("bob.person"))
}

// runProgram runs the nodes' own nodectl, which may be an older one, and returns its standard output.
func (p *benchCluster) runProgram(b *testing.B, args ...string) string {
	var messages strings.Builder
	c := p.command(b, args...)
	c.Stderr = &messages
	output, err := c.Output()
	if err != nil {
		b.Fatalf("nodectl %v: %v\n%s", args, err, &messages)
	}
	return string(output)
}

// enterEscrow enters a person's escrow file as soon as the node takes it, with nodectl dkek VERB FILE.
func (p *benchCluster) enterEscrow(b *testing.B, n *proctest.Node, person, verb string) {
	args := slices.Concat([]string{"--addr", n.Socket(), "dkek"}, strings.Fields(verb),
		[]string{person + ".escrow", "--identity", person + ".key", "--with", "alice,bob"})
	for b.Context().Err() == nil {
		if p.command(b, args...).Run() == nil {
			return
		}
		time.Sleep(250 * time.Millisecond)
	}
}
