//go:build rig

package rig

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// rigNodes are the machines of the rig. A node that replaces another one has a name with the
// same first letter.
var rigNodes = []string{"a", "b", "c", "d", "e"}

const (
	// rigTime is the environment variable for how long a run lasts. Without it a run ends after
	// every fault has happened once.
	rigTime = "KEYCUSTODIAN_RIG_TIME"
	// rigOnly is the environment variable for a regular expression that selects faults.
	rigOnly = "KEYCUSTODIAN_RIG_ONLY"
	// rigVersions is how many versions each kind of client may have at a time. A card has room
	// for about 110 keys.
	rigVersions = 60
	// rigStale is how old a state may be with which nodes use keys. It is longer than any time
	// without a majority.
	rigStale = 5 * time.Minute
)

// rig is five nodes on machines of their own, and their clients.
type rig struct {
	*proctest.Cluster
	machines  environment
	seed      uint64
	rng       *rand.Rand
	device    string // kind of the devices
	l         *proctest.Ledger
	rivals    *proctest.Rivals
	uses      probe                     // a client that signs all the time, at any node that answers
	made      probe                     // a client that makes keys
	addresses map[*proctest.Node]string // addresses in the network of the peers
	// next is a program that reads one more version of commands than the cluster used at first:
	// version reads. patched is that program with the tag faults.
	next, patched string
	reads         uint64
	filled        time.Duration // the longest time until a blank card had every key
	sought        int           // count of secrets that were searched for
	tolls         []toll
}

// toll is the effect of one fault.
type toll struct {
	name, node string
	well       time.Duration // time from its beginning until all was well again
	sign, make time.Duration // longest time without a signature, and without a new key
}

// TestRig lets everything go wrong at the nodes in turn, in an order that KEYCUSTODIAN_SEED
// repeats. Meanwhile clients make, use, rotate, disable and delete keys, some of them the same
// ones. At the end everything acknowledged must exist and be proven at every node, what clients
// were told must be linearizable, and no secret may be on a node's disk or in its log.
//
// It uses the containers that make rig-up has started. Without Docker, or with
// KEYCUSTODIAN_ENVIRONMENT=namespaces, it makes machines of its own.
func TestRig(t *testing.T) {
	docker := hasDocker()
	if !docker && !proctest.InOwnMounts(t, syscall.CLONE_NEWNET, syscall.CLONE_NEWPID) {
		return
	}
	r := startRig(t, proctest.Seed(t), docker)
	defer r.logs()
	t.Logf("on %v, with devices %s", r.machines, r.device)
	r.restoreAllMachines()
	plan := r.plan()
	if len(plan) > 0 {
		r.buildPrograms()
	}
	began := time.Now()
	stop, checked := r.busy(), r.scraped()
	r.walk(plan, began)
	checked()
	r.rivals.AwaitEnough()
	stop()
	r.rivals.Check()
	r.awaitWell()
	r.destroyAll(r.l.Folder + "-") // keys of rivals and probes, since a card has little room
	r.l.CheckStates(r.Cluster)
	r.l.EnableAll(r.Cluster)
	keys := r.AwaitAgreement()
	r.l.Compare(keys)
	r.l.CheckKeysUsable(r.Cluster)
	r.releasesAreOnRecord()
	r.holdsNoSecret()
	t.Logf("%d versions at the end, none lost; %s", len(keys), r.l)
	r.destroyAll("rig/")
	r.report(time.Since(began), len(keys))
}

// walk causes every fault once, or repeats them until its time is over.
func (r *rig) walk(plan []fault, began time.Time) {
	r.T.Helper()
	limit, err := time.ParseDuration(cmp.Or(os.Getenv(rigTime), "0s"))
	if err != nil {
		r.T.Fatalf("%s: %v", rigTime, err)
	}
	for i := 0; limit == 0 && i < len(plan) || limit > 0 && time.Since(began) < limit; i++ {
		if i > 0 && i%len(plan) == 0 {
			r.rng.Shuffle(len(plan), func(i, j int) { plan[i], plan[j] = plan[j], plan[i] })
		}
		r.befall(plan[i%len(plan)], r.Nodes[r.rng.IntN(len(r.Nodes))])
	}
}

// befall causes one fault, and waits until all is well again.
func (r *rig) befall(m fault, n *proctest.Node) {
	r.T.Helper()
	r.uses.begin()
	r.made.begin()
	name, began := n.Name, time.Now()
	r.T.Logf("now: %s, %s", name, m.name)
	if heal := m.strike(r, n); heal != nil {
		time.Sleep(proctest.RandomDuration(r.rng, 2*time.Second, 5*time.Second))
		heal()
	}
	r.awaitWell()
	done := toll{m.name, name, time.Since(began), r.uses.longest(), r.made.longest()}
	r.tolls = append(r.tolls, done)
	r.T.Logf("%-28s %s: %5.1f s until all is well; longest without a signature %4.1f s, without a new key %4.1f s", done.name, name,
		done.well.Seconds(), done.sign.Seconds(), done.make.Seconds())
}

// plan returns every fault once, in random order. Without cards it leaves out those that
// need them.
func (r *rig) plan() []fault {
	r.T.Helper()
	plan := slices.DeleteFunc(allFaults(), func(m fault) bool {
		return m.card && r.device != "smartcard-hsm" || m.once && os.Getenv(rigTime) != "" || !r.selects(m.name)
	})
	r.rng.Shuffle(len(plan), func(i, j int) { plan[i], plan[j] = plan[j], plan[i] })
	return plan
}

func (r *rig) selects(name string) bool {
	r.T.Helper()
	only, err := regexp.Compile(os.Getenv(rigOnly))
	if err != nil {
		r.T.Fatalf("%s: %v", rigOnly, err)
	}
	return only.MatchString(name)
}

func startRig(t *testing.T, seed uint64, docker bool) *rig {
	t.Helper()
	p := &proctest.Cluster{T: t, Dir: t.TempDir()}
	r := &rig{
		Cluster: p, seed: seed, rng: rand.New(rand.NewPCG(seed, 1<<32)),
		l: proctest.NewLedger(t), addresses: map[*proctest.Node]string{},
	}
	for _, name := range rigNodes {
		p.Nodes = append(p.Nodes, &proctest.Node{T: t, Name: name})
	}
	if docker {
		r.machines = newContainers(t)
	} else {
		r.machines = newNamespaces(t)
		for _, n := range p.Nodes {
			r.machines.start(n)
		}
	}
	r.machines.operator(p.Dir)
	r.device = strings.TrimSpace(r.machines.at(p.Nodes[0], "cat", "/beside/chosen")) // the kind with which the nodes were started
	var doors []string
	for i, n := range p.Nodes {
		n.Addr = r.machines.api(i)
		n.APIAddress = n.Addr
		doors = append(doors, n.Addr)
	}
	p.Addresses = strings.Join(doors, ",")
	a := &cli.App{Getenv: func(string) string { return "" }, Key: p.Path("alice.pem")}
	var err error
	if p.Key, err = a.LoadKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	r.meet()
	r.l.KeyType = func(rng *rand.Rand) string {
		if rng.IntN(10) == 0 {
			return "aes-256"
		}
		return "ecdsa-p256"
	}
	r.l.Folder = fmt.Sprintf("rig/%016x", seed)
	r.l.Limit = rigVersions
	// For nodes whose card is away or new.
	r.l.AllowedCodes = []api.Code{api.CodeDevice, api.CodeNoDKEK, api.CodeSealed}
	r.destroyAll("rig/") // left by an interrupted run
	r.awaitWell()
	r.rivals = proctest.NewRivals(p)
	r.rivals.Folder = r.l.Folder + "-rival"
	r.rivals.SetStaleFor(p, rigStale)
	return r
}

// buildPrograms builds the programs that faults install.
func (r *rig) buildPrograms() {
	r.reads = r.version() + 1
	r.patched = r.build("patched", r.reads, "faults")
	if r.next = r.patched; os.Getenv(rigTime) == "" { // a timed run saves this build, which takes a minute
		r.next = r.build("next", r.reads)
	}
}

// meet finds out which nodes are on the machines now, after earlier runs.
func (r *rig) meet() {
	r.T.Helper()
	r.Nodectl(nil, "cluster", "refresh")
	r.Eventually("a node tells who is there", func(ctx context.Context) error {
		status, _, err := r.Client().Status(ctx)
		if err != nil || len(status.Members) != len(r.Nodes) {
			return errors.Join(err, fmt.Errorf("%d members", len(status.Members)))
		}
		for _, m := range status.Members {
			n := r.Nodes[strings.Index(strings.Join(rigNodes, ""), m.Name[:1])]
			n.Name, r.addresses[n] = m.Name, strings.TrimSuffix(m.Address, ":7400")
		}
		return nil
	})
}

// other returns another node.
func (r *rig) other(n *proctest.Node) *proctest.Node {
	return r.Nodes[(slices.Index(r.Nodes, n)+1)%len(r.Nodes)]
}

func (r *rig) leader() (leader *proctest.Node) {
	r.T.Helper()
	r.Eventually("somebody leads", func(ctx context.Context) error {
		status, _, err := r.Client().Status(ctx)
		for _, m := range status.Members {
			if i := slices.IndexFunc(r.Nodes, func(n *proctest.Node) bool { return n.Name == m.Name }); m.Leader && i >= 0 {
				leader = r.Nodes[i]
				return nil
			}
		}
		return errors.Join(err, errors.New("nobody leads"))
	})
	return leader
}

// awaitWell waits until every node can use keys, and every key is on enough devices.
func (r *rig) awaitWell() {
	r.T.Helper()
	for _, n := range r.Nodes {
		r.awaitNode(n)
	}
}

func (r *rig) awaitNode(n *proctest.Node) {
	r.T.Helper()
	r.Eventually(n.Name+" is well", func(ctx context.Context) error {
		status, _, err := r.Client(n).Status(ctx)
		if err != nil || status.Node.State != api.StateOpen || !status.Quorum || status.Keys.Short > 0 {
			return errors.Join(err, fmt.Errorf("%+v, quorum %v, %d versions on too few devices", status.Node, status.Quorum, status.Keys.Short))
		}
		return nil
	})
}

// logs shows the last problems that the nodes logged, if the test has failed.
func (r *rig) logs() {
	if !r.T.Failed() {
		return
	}
	for _, n := range r.Nodes {
		r.T.Logf("--- %s:\n%s", n.Name, proctest.Problems(r.machines.said(n)))
	}
}

// destroyAll destroys the keys whose names begin with prefix.
func (r *rig) destroyAll(prefix string) {
	r.T.Helper()
	now := int64(0)
	for key, err := range r.Client().Keys(r.T.Context(), api.KeyListQuery{Prefix: prefix, Limit: api.MaxPage}) {
		if err != nil {
			r.T.Fatal(err)
		}
		if gone(key) {
			continue
		}
		if slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.State == api.VersionPending }) {
			// a deletion that comes due in a month is too late
			_, _ = r.Client().Do(r.T.Context(), api.KeyUndelete, api.KeyRequest{Key: key.Name}, new(api.Key))
		}
		_, err := r.Client().Do(r.T.Context(), api.KeyDelete, api.KeyDeleteRequest{Key: key.Name, AfterSeconds: &now}, new(api.Key))
		if errors.Is(err, &api.Error{Code: api.CodeWrongState}) { // a pending deletion may have come due meanwhile
			var found api.Key
			if _, err := r.Client().Do(r.T.Context(), api.KeyShow, api.KeyQuery{Key: key.Name}, &found); err == nil && gone(found) {
				continue
			}
		}
		if err != nil {
			r.T.Errorf("destroy %s: %v", key.Name, err)
		}
	}
}

// gone reports whether every version of a key is destroyed or being destroyed.
func gone(key api.Key) bool {
	return !slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return !v.Gone() })
}
