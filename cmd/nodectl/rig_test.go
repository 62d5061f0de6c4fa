//go:build rig

package main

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
	"github.com/keycustodian/keycustodian/node/api"
)

// rigNodes are the machines of the rig. A node that replaces another one has a name with the
// same first letter.
var rigNodes = []string{"a", "b", "c", "d", "e"}

const (
	// rigTime is the environment variable for how long a run lasts. Without it a run ends after
	// every mischief has happened once.
	rigTime = "KEYCUSTODIAN_RIG_TIME"
	// rigOnly is the environment variable for a regular expression that selects mischiefs.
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
	*processes
	yard      yard
	seed      uint64
	rng       *rand.Rand
	device    string // kind of the devices
	l         *ledger
	rivals    *rivals
	uses      probe               // a client that signs all the time, at any node that answers
	made      probe               // a client that makes keys
	addresses map[*process]string // addresses in the network of the peers
	// next is a program that reads one more version of commands than the cluster used at first:
	// version reads. patched is that program with the tag faults.
	next, patched string
	reads         uint64
	filled        time.Duration // the longest time until a blank card had every key
	sought        int           // count of secrets that were searched for
	tolls         []toll
}

// toll is the effect of one mischief.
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
// KEYCUSTODIAN_YARD=namespaces, it makes machines of its own.
func TestRig(t *testing.T) {
	docker := hasDocker()
	if !docker && !inOwnMounts(t, syscall.CLONE_NEWNET, syscall.CLONE_NEWPID) {
		return
	}
	r := startRig(t, seedOf(t), docker)
	defer r.logs()
	t.Logf("on %v, with devices %s", r.yard, r.device)
	began := time.Now()
	stop, checked := r.busy(), r.scraped()
	r.walk(began)
	checked()
	stop()
	r.rivals.check()
	r.destroyAll(r.l.folder + "-") // keys of rivals and probes, since a card has little room
	r.l.states(r.processes)
	r.l.revive(r.processes)
	keys := r.agree()
	r.l.compare(keys)
	r.l.everyKeyAnswers(r.processes)
	r.releasesAreOnRecord()
	r.holdsNoSecret()
	t.Logf("%d versions at the end, none lost; %s", len(keys), r.l)
	r.destroyAll("rig/")
	r.report(time.Since(began), len(keys))
}

// walk causes every mischief once, or repeats them until its time is over.
func (r *rig) walk(began time.Time) {
	r.t.Helper()
	limit, err := time.ParseDuration(cmp.Or(os.Getenv(rigTime), "0s"))
	if err != nil {
		r.t.Fatalf("%s: %v", rigTime, err)
	}
	plan := r.plan()
	for i := 0; limit == 0 && i < len(plan) || limit > 0 && time.Since(began) < limit; i++ {
		if i > 0 && i%len(plan) == 0 {
			r.rng.Shuffle(len(plan), func(i, j int) { plan[i], plan[j] = plan[j], plan[i] })
		}
		r.befall(plan[i%len(plan)], r.nodes[r.rng.IntN(len(r.nodes))])
	}
}

// befall causes one mischief, and waits until all is well again.
func (r *rig) befall(m mischief, n *process) {
	r.t.Helper()
	r.uses.begin()
	r.made.begin()
	name, began := n.name, time.Now()
	r.t.Logf("now: %s, %s", name, m.name)
	if heal := m.strike(r, n); heal != nil {
		time.Sleep(between(r.rng, 2*time.Second, 5*time.Second))
		heal()
	}
	r.awaitWell()
	done := toll{m.name, name, time.Since(began), r.uses.longest(), r.made.longest()}
	r.tolls = append(r.tolls, done)
	r.t.Logf("%-28s %s: %5.1f s until all is well; longest without a signature %4.1f s, without a new key %4.1f s", done.name, name,
		done.well.Seconds(), done.sign.Seconds(), done.make.Seconds())
}

// plan returns every mischief once, in random order. Without cards it leaves out those that
// need them.
func (r *rig) plan() []mischief {
	r.t.Helper()
	only, err := regexp.Compile(os.Getenv(rigOnly))
	if err != nil {
		r.t.Fatalf("%s: %v", rigOnly, err)
	}
	plan := slices.DeleteFunc(mischiefs(), func(m mischief) bool {
		return m.card && r.device != "smartcard-hsm" || m.once && os.Getenv(rigTime) != "" || !only.MatchString(m.name)
	})
	r.rng.Shuffle(len(plan), func(i, j int) { plan[i], plan[j] = plan[j], plan[i] })
	return plan
}

func startRig(t *testing.T, seed uint64, docker bool) *rig {
	t.Helper()
	p := &processes{t: t, dir: t.TempDir()}
	r := &rig{
		processes: p, seed: seed, rng: rand.New(rand.NewPCG(seed, 1<<32)),
		l: newLedger(t), addresses: map[*process]string{},
	}
	for _, name := range rigNodes {
		p.nodes = append(p.nodes, &process{t: t, name: name})
	}
	if docker {
		r.yard = newContainers(t)
	} else {
		r.yard = newNamespaces(t)
		for _, n := range p.nodes {
			r.yard.start(n)
		}
	}
	r.yard.operator(p.dir)
	r.device = strings.TrimSpace(r.yard.at(p.nodes[0], "cat", "/beside/chosen")) // the kind with which the nodes were started
	var doors []string
	for i, n := range p.nodes {
		n.addr = r.yard.api(i)
		n.door = n.addr
		doors = append(doors, n.addr)
	}
	p.doors = strings.Join(doors, ",")
	a := &cli.App{Getenv: func(string) string { return "" }, Key: p.path("alice.pem")}
	var err error
	if p.key, err = a.LoadKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	r.meet()
	r.l.typ = func(rng *rand.Rand) string {
		if rng.IntN(10) == 0 {
			return "aes-256"
		}
		return "ecdsa-p256"
	}
	r.l.folder = fmt.Sprintf("rig/%016x", seed)
	r.l.may = rigVersions
	// For nodes whose card is away or new.
	r.l.excuses = []api.Code{api.CodeDevice, api.CodeNoDKEK, api.CodeSealed}
	r.destroyAll("rig/") // left by an interrupted run
	r.awaitWell()
	r.rivals = newRivals(p)
	r.rivals.folder = r.l.folder + "-rival"
	r.rivals.staleFor(p, rigStale)
	r.reads = r.version() + 1
	r.next, r.patched = r.build("next", r.reads), r.build("patched", r.reads, "faults")
	return r
}

// meet finds out which nodes are on the machines now, after earlier runs.
func (r *rig) meet() {
	r.t.Helper()
	r.nodectl(nil, "cluster", "refresh")
	r.eventually("a node tells who is there", func(ctx context.Context) error {
		status, _, err := r.client().Status(ctx)
		if err != nil || len(status.Members) != len(r.nodes) {
			return errors.Join(err, fmt.Errorf("%d members", len(status.Members)))
		}
		for _, m := range status.Members {
			n := r.nodes[strings.Index(strings.Join(rigNodes, ""), m.Name[:1])]
			n.name, r.addresses[n] = m.Name, strings.TrimSuffix(m.Address, ":7400")
		}
		return nil
	})
}

// other returns another node.
func (r *rig) other(n *process) *process { return r.nodes[(slices.Index(r.nodes, n)+1)%len(r.nodes)] }

func (r *rig) leader() (leader *process) {
	r.t.Helper()
	r.eventually("somebody leads", func(ctx context.Context) error {
		status, _, err := r.client().Status(ctx)
		for _, m := range status.Members {
			if i := slices.IndexFunc(r.nodes, func(n *process) bool { return n.name == m.Name }); m.Leader && i >= 0 {
				leader = r.nodes[i]
				return nil
			}
		}
		return errors.Join(err, errors.New("nobody leads"))
	})
	return leader
}

// awaitWell waits until every node can use keys, and every key is on enough devices.
func (r *rig) awaitWell() {
	r.t.Helper()
	for _, n := range r.nodes {
		r.awaitNode(n)
	}
}

func (r *rig) awaitNode(n *process) {
	r.t.Helper()
	r.eventually(n.name+" is well", func(ctx context.Context) error {
		status, _, err := r.client(n).Status(ctx)
		if err != nil || status.Node.State != api.StateOpen || !status.Quorum || status.Keys.Short > 0 {
			return errors.Join(err, fmt.Errorf("%+v, quorum %v, %d versions on too few devices", status.Node, status.Quorum, status.Keys.Short))
		}
		return nil
	})
}

// logs shows the last problems that the nodes logged, if the test has failed.
func (r *rig) logs() {
	if !r.t.Failed() {
		return
	}
	for _, n := range r.nodes {
		r.t.Logf("--- %s:\n%s", n.name, trouble(r.yard.said(n)))
	}
}

// destroyAll destroys the keys whose names begin with prefix.
func (r *rig) destroyAll(prefix string) {
	r.t.Helper()
	now := int64(0)
	for key, err := range r.client().Keys(r.t.Context(), api.KeyListQuery{Prefix: prefix, Limit: api.MaxPage}) {
		if err != nil {
			r.t.Fatal(err)
		}
		if gone(key) {
			continue
		}
		if slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.State == api.VersionPending }) {
			_, _ = r.client().Do(r.t.Context(), api.KeyUndelete, api.KeyRequest{Key: key.Name}, new(api.Key)) // a deletion that comes due in a month is too late
		}
		_, err := r.client().Do(r.t.Context(), api.KeyDelete, api.KeyDeleteRequest{Key: key.Name, AfterSeconds: &now}, new(api.Key))
		if errors.Is(err, &api.Error{Code: api.CodeWrongState}) { // a pending deletion may have come due meanwhile
			var found api.Key
			if _, err := r.client().Do(r.t.Context(), api.KeyShow, api.KeyQuery{Key: key.Name}, &found); err == nil && gone(found) {
				continue
			}
		}
		if err != nil {
			r.t.Errorf("destroy %s: %v", key.Name, err)
		}
	}
}

// gone reports whether every version of a key is destroyed or being destroyed.
func gone(key api.Key) bool {
	return !slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return !v.Gone() })
}
