//go:build faults

package faults

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// chaosNodes is how many nodes there are, and chaosOut how many may be out at a time.
	chaosNodes, chaosOut = 5, 2
	// chaosCreates is how many creates must be acknowledged, by chaosWriters clients. With
	// KEYCUSTODIAN_CHAOS=full it is fullChaosCreates.
	chaosCreates, fullChaosCreates, chaosWriters = 1500, 5000, 24
	// chaosSnapshots is how many log entries cause a snapshot.
	chaosSnapshots = 300
)

// chaosActs says how many of each act must be acknowledged, in addition to the creates.
var chaosActs = map[proctest.Act]int{
	proctest.ActRotate: 50, proctest.ActDisable: 50, proctest.ActEnable: 20, proctest.ActDelete: 20,
	proctest.ActUndelete: 5, proctest.ActDestroy: 5, proctest.ActList: 10,
}

// chaos is a cluster under load, in which things go wrong.
type chaos struct {
	*proctest.Cluster
	rng     *rand.Rand
	l       *proctest.Ledger
	creates int            // keys that must be made
	step    int            // how many of them are made during a fault
	done    map[string]int // count of faults, by their name
	out     map[*proctest.Node]bool
}

// fault is something that goes wrong at one node. It lasts until the load has made a number of
// keys.
type fault struct {
	name   string
	alone  bool // not while another node is out
	leader bool // it happens to the leader
	ends   bool // the node may end by itself, because it cannot write
	// strike causes the fault. It returns a function that ends it, which in turn returns the
	// node that is there afterwards.
	strike func(f *chaos, n *proctest.Node) (heal func() *proctest.Node)
}

// Nodes are killed and paused, their disks fill up, and their clocks are wrong. Their writes
// are torn, and some logs are damaged. Meanwhile clients make, use, rotate, disable and delete
// keys. At most two of five nodes are out at a time. Everything acknowledged must remain and be
// proven, destroyed keys must stay destroyed, and at the end all nodes and devices must agree.
//
// Counts decide when the test ends. KEYCUSTODIAN_SEED repeats which fault happens to which
// node in which order, and what remains of torn files. The times depend on the machine.
func TestChaos(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	if testing.Short() {
		t.Skip("takes long")
	}
	if !proctest.InOwnMounts(t) {
		return
	}
	seed := proctest.Seed(t)
	p := proctest.StartCluster(t, chaosNodes, func(p *proctest.Cluster) {
		p.Disk = func(dir string) { proctest.MountDisk(t, dir) }
		p.Env = []string{fmt.Sprintf("KEYCUSTODIAN_SNAPSHOT_AFTER=%d", chaosSnapshots)}
	})
	f := &chaos{
		Cluster: p, rng: rand.New(rand.NewPCG(seed, 1<<32)), l: proctest.NewLedger(t), creates: chaosCreates,
		done: map[string]int{}, out: map[*proctest.Node]bool{},
	}
	if os.Getenv("KEYCUSTODIAN_CHAOS") == "full" {
		f.creates = fullChaosCreates
	}
	f.l.Creates, f.l.KeyType, f.l.Limit = 88, chaosType, 0
	f.l.AllowedCodes = []api.Code{api.CodeDevice} // nodes that cannot write return this code
	stop := f.Load(seed, f.l, chaosWriters, nil)
	defer stop()
	defer f.logs()
	f.causeAll()
	stop()
	f.settle()
}

// causeAll causes every fault. The next one begins while the node of the previous one comes back.
// It ends when the load has reached its counts.
func (f *chaos) causeAll() {
	f.T.Helper()
	plan := f.plan()
	f.step = f.creates * 3 / 4 / len(plan) // the other keys are made while nodes come back
	back := func() {}
	for _, m := range plan {
		if m.alone {
			back()
			back = func() {}
		}
		again := f.strike(m)
		f.make(f.step)
		back()
		if back = again(); m.alone {
			back()
			back = func() {}
		}
	}
	back()
	for left := f.creates - f.l.Count(); left > 0; left = f.creates - f.l.Count() {
		f.make(min(left, f.step))
	}
	f.until("the load has what it needs", func() bool { return f.l.Shortfall(chaosActs, f.creates) == "" })
	f.T.Logf("faults: %v; %s", f.done, f.l)
}

// strike chooses the node for a fault, and causes it. It returns a function that ends the
// fault, which in turn returns a function that waits until the node is back.
func (f *chaos) strike(m fault) (again func() (back func())) {
	f.T.Helper()
	var n *proctest.Node
	if m.leader {
		n = f.Leader()
	}
	for n == nil || f.out[n] {
		n = f.Nodes[f.rng.IntN(len(f.Nodes))]
	}
	if f.out[n] = true; len(f.out) > chaosOut {
		f.T.Fatalf("%d nodes are out", len(f.out))
	}
	began := time.Now()
	f.T.Logf("%4d keys: %s: %s", f.l.Count(), n.Name, m.name)
	heal := m.strike(f, n)
	return func() (back func()) {
		there := heal()
		return func() {
			f.awaitBack(there, m.ends)
			delete(f.out, n)
			f.done[m.name]++
			f.T.Logf("%4d keys: %s is back from %s after %v", f.l.Count(), there.Name, m.name, time.Since(began).Round(time.Millisecond))
		}
	}
}

// awaitBack waits until a node takes part. A node that may have ended, because it could not
// write, is restarted, as a supervisor would do.
func (f *chaos) awaitBack(n *proctest.Node, ends bool) {
	f.T.Helper()
	f.until(n.Name+" is back", func() bool {
		if !proctest.IsOpen(n.Exited) {
			if !ends {
				f.T.Fatalf("%s has ended: %v\n%s", n.Name, n.State, n.LogTail())
			}
			f.done["ended by itself"]++
			n.Start()
		}
		return f.ready(n)
	})
}

// make waits until this many more keys were acknowledged.
func (f *chaos) make(more int) {
	f.T.Helper()
	f.l.Allow(more)
	want := f.l.Count() + more
	f.until(fmt.Sprintf("%d keys were made", more), func() bool { return f.l.Count() >= want })
}

// until waits for a condition. Meanwhile the load makes a few keys.
func (f *chaos) until(what string, so func() bool) {
	f.T.Helper()
	if !f.await(func() bool { f.l.Allow(1); return so() }) {
		f.T.Fatalf("not so after %v: %s; reached: faults %v; lacking %s; %s", proctest.SettleTime, what, f.done, f.l.Shortfall(chaosActs, f.creates), f.l)
	}
}

// await waits for a condition. It returns false if that was not met within SettleTime, or the
// test has ended.
func (f *chaos) await(so func() bool) bool {
	for began := time.Now(); !so(); time.Sleep(devcmd.PollInterval) {
		if time.Since(began) > proctest.SettleTime || f.T.Context().Err() != nil {
			return false
		}
	}
	return true
}

// settle checks what is left after the faults.
func (f *chaos) settle() {
	f.T.Helper()
	f.AwaitReady()
	f.l.CheckStates(f.Cluster)
	f.closeCeremonies()
	f.Route(nil, "reshare", "--reason", "every share is whole")
	f.Nodectl(nil, "dkek", "drill", "--sample", "100", "--reason", "and brings keys back")
	// After a clock was ahead, deletions without a wait stay pending for as long. Revive would take them back.
	f.l.AwaitDestroyed(f.Cluster, chaosActs[proctest.ActDestroy])
	f.l.EnableAll(f.Cluster)
	keys := f.AwaitAgreement()
	f.l.CheckDestroyed(f.Cluster, chaosActs[proctest.ActDestroy])
	f.l.Compare(keys)
	f.l.CheckKeysUsable(f.Cluster)
	f.CheckDevices(keys)
	f.CheckSecrets()
	f.T.Logf("%d versions at the end; %s", len(keys), f.l)
}

// chaosType returns P-256 mostly, since that is made quickly.
func chaosType(rng *rand.Rand) string {
	switch rng.IntN(20) {
	case 0:
		return "ed25519"
	case 1:
		return "aes-256"
	}
	return "ecdsa-p256"
}

// logs shows the last problems that the nodes logged, if the test has failed.
func (f *chaos) logs() {
	if !f.T.Failed() {
		return
	}
	for _, n := range f.Nodes {
		f.T.Logf("--- %s:\n%s", n.Name, proctest.Problems(n.FullLog()))
	}
}

// The plan has every kind of fault, and never takes out more nodes than allowed.
func TestChaosIsPlanned(t *testing.T) {
	f := &chaos{rng: rand.New(rand.NewPCG(1, 2))}
	names := map[string]int{}
	kills := 0
	for _, m := range f.plan() {
		names[m.name]++
		if strings.HasPrefix(m.name, "killed") {
			kills++
		}
	}
	if kills < 20 || chaosOut > (chaosNodes-1)/2 || chaosCreates < 1500 || fullChaosCreates < 5000 {
		t.Errorf("%d kills; %d of %d nodes out; %d keys, or %d", kills, chaosOut, chaosNodes, chaosCreates, fullChaosCreates)
	}
	for _, what := range []string{"device", "shares", "releases", "snapshots", "mark", "log"} {
		for _, how := range []string{"cut", "fail", "lost"} {
			if names[how+" "+what] == 0 {
				t.Errorf("no write of %s is %s", what, how)
			}
		}
	}
	if names["burnt and replaced"] == 0 {
		t.Error("no node burns")
	}
	for _, name := range []string{"cut term", "fail term", "cut vote", "fail vote", "its vote is " + logDamages[0].name} {
		if names[name] == 0 {
			t.Errorf("there is no %q", name)
		}
	}
	for _, name := range []string{"paused", "its disk is full", "its clock steps"} {
		if names[name] < 3 {
			t.Errorf("%q happens %d times: %v", name, names[name], slices.Sorted(maps.Keys(names)))
		}
	}
}
