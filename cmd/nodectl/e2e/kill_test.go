package e2e

import (
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	kills, shortKills = 9, 3
	// killPatience is how long the kills may take, including what must happen meanwhile.
	killPatience = 5 * time.Minute
)

// killedActs says how many of each act must be acknowledged while nodes are killed.
var killedActs = map[proctest.Act]int{
	proctest.ActCreate: 20, proctest.ActRotate: 3, proctest.ActDisable: 3, proctest.ActEnable: 1,
	proctest.ActDelete: 1, proctest.ActDestroy: 1, proctest.ActList: 3,
}

// Nodes are killed one at a time, at any instant, while clients make and use keys. An
// acknowledged key is never lost, and keeps its public key. A key that was not acknowledged
// exists completely or not at all. Devices hold only keys of the cluster, and all nodes agree.
//
// KEYCUSTODIAN_SEED repeats a run as far as possible: which node is killed when.
// KEYCUSTODIAN_PAUSE=1 pauses nodes instead of killing them.
//
// A short run, which the race detector uses, ends after a few kills.
func TestKillsUnderLoad(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	seed := proctest.Seed(t)
	p := proctest.StartCluster(t, 3, func(p *proctest.Cluster) { p.Short = true })
	l, r := proctest.NewLedger(t), proctest.NewRivals(p)
	stop := p.Load(seed, l, proctest.LoadClients, r)
	down := (*proctest.Node).Kill
	up := (*proctest.Node).Start
	if os.Getenv("KEYCUSTODIAN_PAUSE") != "" {
		down, up = (*proctest.Node).Pause, (*proctest.Node).Resume
	}
	least := kills
	if testing.Short() {
		least = shortKills
	}
	count := harass(p, rand.New(rand.NewPCG(seed, 1<<32)), least, down, up, func() string {
		if testing.Short() {
			return ""
		}
		return strings.Trim(l.Shortfall(killedActs, 100)+"; "+r.Shortfall(), "; ")
	})
	stop()
	t.Logf("%d kills; %s", count, l)
	r.Check()
	p.AwaitReady()
	l.CheckStates(p)
	l.EnableAll(p)
	keys := p.AwaitAgreement()
	l.Compare(keys)
	l.CheckKeysUsable(p)
	p.CheckDevices(keys)
	p.CheckSecrets()
}

// harass takes down one node at a time and brings it back: at least this many times, and until
// lacks returns nothing.
func harass(p *proctest.Cluster, rng *rand.Rand, least int, down, up func(*proctest.Node), lacks func() string) (count int) {
	p.T.Helper()
	end := time.Now().Add(killPatience)
	for ; count < least || lacks() != ""; count++ {
		if time.Now().After(end) {
			p.T.Errorf("after %v: %d kills of %d; too little happened: %s", killPatience, count, least, lacks())
			break
		}
		n := p.Nodes[rng.IntN(len(p.Nodes))]
		time.Sleep(proctest.RandomDuration(rng, 100*time.Millisecond, 1500*time.Millisecond))
		down(n)
		time.Sleep(proctest.RandomDuration(rng, 0, 1500*time.Millisecond))
		up(n)
		n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	}
	return count
}
