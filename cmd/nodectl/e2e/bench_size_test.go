package e2e

import (
	"cmp"
	"context"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// BenchmarkSize compares a large cluster with one of 1,000 keys. Then it takes the large one through a list, a backup,
// restarts and repairs.
func BenchmarkSize(b *testing.B) {
	spare := scaled(createRounds) * createsInRound // a cluster has at most a million keys
	sides, builds := startBenchClusters(b, localDisk), map[string]string{}
	for side, p := range sides {
		builds[side] = p.Program
		p.fill(b, 1000)
	}
	// In a trial the large cluster stays at the other build's feature version, so that both can start on the same data.
	large := startBenchCluster(b, cmp.Or(*benchAgainst, *benchProgram))
	if large.Program != *benchProgram {
		large.Program = *benchProgram
		for _, n := range large.Nodes {
			n.Stop()
			n.Program = large.Program
			n.Restart()
		}
	}
	sides["large"] = large
	began := time.Now()
	large.fill(b, scaled(*benchKeys)-spare)
	row(b, "fill", func(b *testing.B) {
		b.ReportMetric(float64(scaled(*benchKeys)), "keys")
		b.ReportMetric(float64(large.keys(b))/time.Since(began).Seconds(), "keys/s")
	})
	// After a load, a node writes a snapshot within a minute, and returns free memory half a minute after that.
	// The next two rows use that time.
	rested := time.Now().Add(scaled(100 * time.Second))
	row(b, "repair-rekey", func(b *testing.B) { startBenchCluster(b, *benchProgram).rekey(b) })
	row(b, "create", func(b *testing.B) {
		time.Sleep(time.Until(rested) - scaled(createRounds*time.Second))
		compareSingleCreates(b, sides)
	})
	row(b, "idle", func(b *testing.B) {
		time.Sleep(time.Until(rested))
		compareIdle(b, sides)
	})
	row(b, "memory", func(b *testing.B) {
		var most memory
		for _, n := range large.Nodes {
			m := memoryOf(b, n.Cmd.Process.Pid)
			most = memory{max(most.anonymous, m.anonymous), max(most.peak, m.peak)}
		}
		b.ReportMetric(most.anonymous, "idle-MiB")
		b.ReportMetric(most.peak, "peak-MiB")
		b.ReportMetric(mebibytesIn(b, large.Nodes[0].Dir), "disk-MiB")
	})
	row(b, "sign", func(b *testing.B) {
		sign := func(p *benchCluster) float64 { return p.signWithAll(b, scaled(3000)) }
		b.ReportMetric(sign(large), "large-cold")
		for _, p := range sides { // until the node has regained the memory that it returned while it was idle
			p.signWithAll(b, max(scaled(3000), int(p.names.used.Load())/3))
		}
		byTurns(b, 5, sides, sign, "this")
	})
	row(b, "list", func(b *testing.B) { large.measureCommand(b, "key", "list") })
	row(b, "backup", func(b *testing.B) {
		large.measureCommand(b, "cluster", "backup", "--out", large.Path("backup"))
		b.ReportMetric(mebibytesIn(b, large.Path("backup")), "file-MiB")
	})
	row(b, "restart", func(b *testing.B) { large.restart(b, builds) })
	row(b, "repair-join", large.join)
	row(b, "repair-restore", large.restore)
}

const createRounds, createsInRound = 25, 4

// compareSingleCreates reports the milliseconds of processor time that the nodes use for a create and in the pause
// until the next. All clusters share each round, and create at different moments of it. A round is one second, because
// a node does its periodic work once a second. The median leaves out rounds with a snapshot or a garbage collection.
func compareSingleCreates(b *testing.B, sides benchClusters) {
	var creates []caller
	for _, p := range sides {
		creates = append(creates, p.creates(p.Client(p.Leader())))
	}
	creates = slices.Repeat(creates, createsInRound)
	tick := time.Tick(time.Second / time.Duration(len(creates)))
	figures := map[string][]float64{}
	for range scaled(createRounds) {
		for side, used := range sides.timeDuring(b, func() {
			for _, create := range creates {
				must(b, create(b.Context()))
				<-tick
			}
		}) {
			figures[side] = append(figures[side], 1000*used.Seconds()/createsInRound)
		}
	}
	reportRounds(b, figures, "this")
}

// timeDuring returns the processor time that each cluster uses while work runs.
func (all benchClusters) timeDuring(b *testing.B, work func()) map[string]time.Duration {
	used := map[string]time.Duration{}
	for side, p := range all {
		used[side] = -clusterTime(b, p.Cluster)
	}
	work()
	for side, p := range all {
		used[side] += clusterTime(b, p.Cluster)
	}
	return used
}

// compareIdle reports the percent of a core that each cluster uses in the same period. That is longer than the two
// minutes after which Go collects garbage in any case.
func compareIdle(b *testing.B, sides benchClusters) {
	period, figures := scaled(125*time.Second), map[string][]float64{}
	for side, used := range sides.timeDuring(b, func() { time.Sleep(period) }) {
		figures[side] = []float64{100 * used.Seconds() / period.Seconds()}
	}
	reportRounds(b, figures, "this")
}

// signWithAll returns the nodes' microseconds of processor time for a signature by a key that is drawn from all.
func (p *benchCluster) signWithAll(b *testing.B, count int) float64 {
	c := p.Client(p.Nodes[0])
	before := clusterTime(b, p.Cluster)
	rate(b, slices.Repeat([]caller{func(ctx context.Context) error {
		_, err := c.KeySign(ctx, signRequest(keyName(rand.N(int(p.names.used.Load()))), 1))
		return err
	}}, 8), count)
	return float64((clusterTime(b, p.Cluster) - before).Microseconds()) / float64(count)
}

// measureCommand runs nodectl, and reports how long it took and its highest memory.
func (p *benchCluster) measureCommand(b *testing.B, args ...string) {
	c, began := p.command(b, args...), time.Now()
	var said strings.Builder
	c.Stderr = &said
	must(b, c.Start())
	ended, highest := make(chan error), 0.0
	go func() { ended <- c.Wait() }()
	for {
		select {
		case err := <-ended:
			if err != nil {
				b.Fatalf("nodectl %v: %v\n%s", args, err, &said)
			}
			b.ReportMetric(time.Since(began).Seconds(), "s")
			b.ReportMetric(highest, "MiB")
			return
		case <-time.After(20 * time.Millisecond): // what wait4 reports would include the memory of this process
			if m, err := readMemory(c.Process.Pid); err == nil {
				highest = max(highest, m.peak)
			}
		}
	}
}

func mebibytesIn(b *testing.B, root string) (sum float64) {
	must(b, filepath.Walk(root, func(_ string, info os.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() {
			sum += float64(info.Size()) / (1 << 20)
		}
		return nil // a node replaces files
	}))
	return sum
}

// restart starts each build on the data of one follower, and reports the seconds of processor time until it signs.
// The seconds by the clock are SIDE-s.
func (p *benchCluster) restart(b *testing.B, builds map[string]string) {
	n := p.Nodes[(slices.Index(p.Nodes, p.Leader())+1)%len(p.Nodes)]
	defer func() { // for the later rows, also after a failure
		n.Kill()
		n.Program = p.Program
		n.Start()
	}()
	seconds := map[string][]float64{}
	byTurns(b, 3, builds, func(program string) float64 {
		n.Stop()
		n.Program = program
		began := time.Now()
		n.Start()
		p.awaitSignature(b, n)
		seconds[program] = append(seconds[program], time.Since(began).Seconds())
		return processorTime(b, n.Cmd.Process.Pid).Seconds()
	})
	for side, program := range builds {
		b.ReportMetric(median(seconds[program]), side+"-s")
	}
}

// replaceDevice reports the seconds until a blank device has proven every key.
func (p *benchCluster) replaceDevice(b *testing.B) {
	p.AwaitReady()
	n := p.Nodes[(slices.Index(p.Nodes, p.Leader())+1)%len(p.Nodes)] // a follower
	n.LoseDevice()
	p.awaitDevices(b, func(d api.DeviceDetails) bool { return d.KCV == "" && d.Keys == 0 && d.UnknownObjects == 0 }, n)
	proctest.Eventually(b, "the node has caught up", func(ctx context.Context) error {
		_, _, err := p.Client(n).Status(ctx)
		return err
	})
	began := time.Now()
	p.Nodectl(nil, "--timeout", "1h", "device", "replace", "--node", n.Name, "--reason", "the card broke", "--wait")
	p.awaitSignature(b, n)
	p.awaitProven(b)
	b.ReportMetric(time.Since(began).Seconds(), "s")
}

// join reports the seconds until a fourth node votes, and removes it again.
func (p *benchCluster) join(b *testing.B) {
	p.AwaitReady()
	n := p.Add("node-4")
	n.AwaitUnsealed()
	began := time.Now()
	p.Join(n)
	p.Nodes = append(p.Nodes, n)
	defer func() { n.Kill(); p.Nodes = p.Nodes[:3] }()
	p.AwaitVoters()
	b.ReportMetric(time.Since(began).Seconds(), "s")
	p.Nodectl(nil, "cluster", "remove", n.Name, "--yes")
}

// restore deletes the logs of all nodes, restores the cluster from a backup, and reports the figures of that command.
func (p *benchCluster) restore(b *testing.B) {
	keys, backup := p.keys(b), p.Path("restored")
	p.Nodectl(nil, "cluster", "backup", "--out", backup)
	for _, n := range p.Nodes {
		n.Stop()
		n.LoseLog()
	}
	p.StartSurvivors(p.Nodes...)
	p.measureCommand(b, "cluster", "restore", "--from", backup, "--accept-loss", "--dir", p.Dir, "--yes")
	for _, n := range p.Nodes {
		p.awaitSignature(b, n)
	}
	if got := p.keys(b); got != keys {
		b.Errorf("%d of %d keys", got, keys)
	}
}

// BenchmarkRestore brings a backup onto three new nodes. It reports the seconds until every device has proven all keys.
// The seconds of the command alone are SIDE-command-s.
//
// The flag -against names an older program, which has cluster setup --from. That program then writes the backup, and
// rebuilds the cluster from it, by turns with the restore.
func BenchmarkRestore(b *testing.B) {
	if *benchProgram == "" {
		b.Skip("needs -program: use make performance ROWS=Restore")
	}
	lost := startEscrowedCluster(b, cmp.Or(*benchAgainst, *benchProgram), scaled(*benchKeys))
	keys, backup := lost.keys(b), lost.Path("last.backup")
	lost.runProgram(b, "cluster", "backup", "--out", backup)
	clusterFile, err := os.ReadFile(lost.Path("cluster.json"))
	must(b, err)
	for _, n := range lost.Nodes {
		n.Destroy()
	}

	row(b, "new-machines", func(b *testing.B) {
		commandSeconds := map[string][]float64{}
		programs, sides := map[string]string{"restore": *benchProgram}, map[string]string{"restore": "restore"}
		if *benchAgainst != "" {
			programs["rebuild"], sides["rebuild"] = *benchAgainst, "rebuild"
		}
		byTurns(b, 2, sides, func(side string) float64 {
			next := startBenchNodes(b, programs[side])
			next.Key = lost.Key
			must(b, os.WriteFile(next.Path("cluster.json"), clusterFile, 0o600))
			var args []string
			if side == "restore" {
				args = next.restoreCommand(lost)
			} else {
				args = next.setupCommand(b, lost)
			}
			args = append(args, "--escrow", lost.Path("alice.escrow"), "--from", backup)
			command, proven := next.timeWithEscrow(b, lost, args)
			if got := next.keys(b); got != keys {
				b.Errorf("%s: %d of %d keys", side, got, keys)
			}
			for _, n := range next.Nodes {
				n.Destroy()
			}
			commandSeconds[side] = append(commandSeconds[side], command.Seconds())
			return proven.Seconds()
		}, "rebuild")
		b.ReportMetric(float64(keys), "keys")
		for side, seconds := range commandSeconds {
			b.ReportMetric(median(seconds), side+"-command-s")
		}
	})
}

// restoreCommand prepares the nodes, and returns the command with which they replace all nodes of lost.
func (p *benchCluster) restoreCommand(lost *benchCluster) []string {
	args := []string{"--key", lost.Path("alice.pem"), "cluster", "restore", "--dir", p.Dir, "--yes", "--send-share=false"}
	for i, n := range p.Nodes {
		args = append(args, p.Prepare(n, lost.Path("alice.person")), "--lost", lost.Nodes[i].Name)
	}
	return args
}

// timeWithEscrow runs nodectl, and enters the escrow files of people when the nodes need them. It returns how long the
// command took, and how long it took until every device had proven all keys.
func (p *benchCluster) timeWithEscrow(b *testing.B, people *benchCluster, args []string) (command, proven time.Duration) {
	verb := "enter"
	if p.Program == *benchAgainst {
		verb = "import --escrow"
	}
	for i, person := range []string{"alice", "bob"} {
		go p.enterEscrow(b, p.Nodes[i], people.Path(person), verb)
	}
	began := time.Now()
	if output, err := p.command(b, args...).CombinedOutput(); err != nil {
		b.Fatalf("nodectl %v: %v\n%s", args, err, output)
	}
	command = time.Since(began)
	p.awaitProven(b)
	return command, time.Since(began)
}

// rekey replaces the DKEK of a tenth of the large cluster's keys, and reports the seconds of both commands.
func (p *benchCluster) rekey(b *testing.B) {
	p.fill(b, scaled(*benchKeys/10))
	b.ReportMetric(float64(p.keys(b)), "keys")
	began := time.Now()
	p.Nodectl(nil, "cluster", "change", "--rekey", "--dir", p.Path(""), "--yes")
	b.ReportMetric(time.Since(began).Seconds(), "s")
	began = time.Now()
	p.Nodectl(nil, "cluster", "change", "--retire", "--dir", p.Path(""), "--yes")
	b.ReportMetric(time.Since(began).Seconds(), "retire-s")
}
