package simulation_test

import (
	"cmp"
	"context"
	"fmt"
	"hash/fnv"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// setup says how the cluster of a run begins.
type setup struct {
	hosted    bool   // on the log of a host
	sinks     bool   // each node has a required audit sink
	scheduled bool   // each node writes backups
	onDisk    bool   // the data folders are on a disk, where they can lose their logs
	cards     bool   // a refill erases the devices
	transit   bool   // the nodes have Transit ports
	slots     int    // of each device; 0: enough for all keys
	version   uint64 // the command version of the first build: this one's, or the previous release's
	fewer     int    // how many nodes fewer than usualNodes it has

	mixed         bool // each node has its own equipment
	equipmentSeed uint64
}

func drawSetup(r *rand.Rand) setup {
	s := setup{hosted: r.IntN(3) == 0, sinks: r.IntN(2) == 0, scheduled: r.IntN(3) == 0, version: fsm.CommandVersion}
	switch r.IntN(4) {
	case 0:
		s.version = fsm.MinLiveVersion
	case 1:
		s.onDisk = true
	case 2:
		s.slots = 4
	}
	s.cards = !s.onDisk && r.IntN(2) == 0
	return s
}

// The cluster begins with this many operators, of whom neededOperators approve each ceremony.
const (
	firstOperators  = 4
	neededOperators = 2
)

const usualNodes = 3

// firstNodes returns the number of nodes with which a cluster starts, also after the loss of all machines.
func (s setup) firstNodes() int { return usualNodes - s.fewer }

type person = nodetest.Operator

type member struct {
	*nodetest.Member
	folder string // has the sink's folder and the backups
	sink   sink
	blank  bool // its device died, and the new one is not filled yet
	old    bool // it runs the first build of the setup, which is not the newest one
	pulled bool // its device is out of its reader

	clockError atomic.Int64 // how far its clock is ahead of world.now

	dataImage, deviceImage diskImage // of an earlier time; zero until takeImages
	reverted               bool      // it has returned to dataImage

	damaged map[string][]byte // what its damaged share files held, by name

	has   equipment // zero unless the cluster is mixed
	shown behaviour // nil until its settings are tried
}

func (m *member) String() string { return m.Name }

func (m *member) runs() bool { return m.Node != nil }

// world is the cluster of a run, its users, and what they know.
type world struct {
	enabled bool // an operator has enabled the newest command version

	t *testing.T
	setup
	cluster       *nodetest.Cluster
	members       []*member
	ahead         atomic.Int64 // how far all clocks have jumped
	people        map[string]*person
	connections   map[caller]*client.Client
	web           *http.Client // for the Transit ports
	issuer        *testissuer.Issuer
	session       loginSession
	resultsAtPort int // of the last use there

	kept
	workstations
	model
	rules       map[string]*rule
	policy      api.Policy
	governs     uint64 // how often the operators or the policy were changed
	governBegun uint64 // the number of the operator set whose change was asked for last
	// approved has what approvers have permitted: how many more uses, by caller, route and version.
	// An input that was used may be used again.
	approved map[permit]int
	waiting  *waiting
	escrow   string // the ID of the last escrow that succeeded
	escrowOf string // the check value of its DKEK
	// aside are versions that a restore took out, and that a device of a member still has.
	aside map[ref]*version
	// usedNumbers are the version numbers that keys had before a restore, and that no rotation may assign again.
	usedNumbers map[fsm.VersionRef]bool
	// fenced are the names of the lost members that have returned after a restore.
	fenced []string
	// removedClients are the names of the clients that were ever removed. A restore does not reset the list.
	removedClients []string

	faulty    bool      // something is cut, stopped or failing, so that requests may fail
	outage    bool      // since the last settle, members may have failed to answer
	repaired  time.Time // when the last fault ended
	settled   bool      // nothing was changed since settle
	recovered bool      // too many shares were lost with their members, and are not replaced yet
	denied    []string  // ceremonies that a repair has ended
	insisting bool      // requests must succeed in spite of faults, as status has promised
	restored  bool      // a backup was restored
	over      bool      // a disk has lost data, so the model no longer applies and no step follows

	lastCard      *lastCard
	lackedScratch bool // a software device was pulled at some time, or hardware had no scratch device

	// protectiveCeremony is the ID of the last ceremony that only removes an operator or turns required auditing off.
	protectiveCeremony string

	rand  *rand.Rand // of the step
	story []string
}

// reporter turns what nodetest reports into a failure of the run, so that the run can be shortened.
type reporter struct{ testing.TB }

func (reporter) Fatalf(format string, args ...any) { allEnds.require(false, format, args...) }
func (r reporter) Fatal(args ...any)               { r.Fatalf("%s", fmt.Sprint(args...)) }

func newWorld(t *testing.T, s setup) *world {
	return &world{
		t: t, setup: s, connections: map[caller]*client.Client{}, rand: newStepRand(0),
		people: map[string]*person{
			"app": nodetest.NewOperator("app"), "batch": nodetest.NewOperator("batch"), approverName: nodetest.NewOperator(approverName),
		},
		workstations: newWorkstations(t),
		model: model{
			versions: map[ref]*version{}, labels: map[string]string{}, clients: map[string]*limits{},
			settings: map[string]keySettings{}, grants: map[*person]grant{},
		},
		rules: map[string]*rule{}, approved: map[permit]int{}, aside: map[ref]*version{},
		usedNumbers: map[fsm.VersionRef]bool{}, policy: apiform.Policy(fsm.Policy{}),
	}
}

func (w *world) start() {
	w.say("a cluster of %d starts: %+v", w.firstNodes(), w.setup)
	w.startBlank(w.firstNodes())
	said := len(w.story)
	w.cluster.CreateDKEK()
	for _, name := range clientNames {
		w.addClient(w.operator(), name)
	}
	w.handOutClusterFile()
	w.story = w.story[:said]
}

func (w *world) startBlank(nodes int) {
	options := nodetest.Options{
		Operators: firstOperators, Approvals: neededOperators, Hosted: w.hosted, Blank: true, Configure: w.configure, Slots: w.slots,
		Transit: w.transit || w.mixed,
	}
	if w.onDisk {
		options.Dir = w.t.TempDir()
	}
	if *nodeLogs {
		options.Logger = slog.New(slog.NewTextHandler(os.Stderr, nil))
	}
	if options.Transit && w.issuer == nil { // it outlasts a cluster
		w.issuer = testissuer.New("EdDSA")
	}
	w.cluster = nodetest.StartWith(reporter{w.t}, nodes, options)
	if options.Transit {
		w.web = w.cluster.TransitClient("127.0.1.1")
	}
}

func (w *world) configure(inside *nodetest.Member) {
	m := &member{Member: inside, folder: w.t.TempDir(), old: w.cluster == nil && w.version < fsm.CommandVersion}
	if m.old {
		m.Config.Memory.ReadUpTo(w.version)
	}
	m.damaged = map[string][]byte{}
	m.installSlowLog()
	if w.mixed {
		m.equip(drawEquipment(rand.New(rand.NewPCG(w.equipmentSeed, uint64(netip.MustParseAddr(m.Host).As4()[3])))))
		w.say("  %v has %v", m, m.has)
		w.lackedScratch = w.lackedScratch || m.has.lacksScratch()
	} else if w.cards {
		m.useCards()
	}
	if w.sinks {
		m.sink.open(filepath.Join(m.folder, "audit"))
		m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + m.sink.path(), Required: true}}
	}
	if w.scheduled {
		m.Config.Backups = node.BackupSchedule{Dir: filepath.Join(m.folder, "backups"), Keep: 1}
	}
	if w.issuer != nil { // also without a Transit port, which it may get later
		m.Config.JWKS = node.JWKS{Hosts: []string{"issuer.test"}, Transport: w.issuer}
	}
	m.Config.RemoveAfter = -1
	m.Config.Now = func() time.Time { return w.now().Add(time.Duration(m.clockError.Load())) }
	w.members = append(w.members, m)
}

func (w *world) end() {
	w.stopWaiting()
	for _, c := range w.connections {
		c.Close()
	}
	for _, m := range w.running() {
		m.Crash()
	}
}

func (w *world) ctx() context.Context { return w.t.Context() }

// now is the time by the clocks of the nodes.
func (w *world) now() time.Time { return time.Now().Add(time.Duration(w.ahead.Load())) }

// say adds a line to the story. A step that says nothing has done nothing.
func (w *world) say(format string, args ...any) {
	w.story = append(w.story, "  "+fmt.Sprintf(format, args...))
}

// stepEnds is the value of a panic that ends a step early, which is no failure.
type stepEnds struct{}

// need ends the step unless ok.
func need(ok bool) {
	if !ok {
		panic(stepEnds{})
	}
}

func (w *world) take(s step) {
	w.rand = newStepRand(s.seed)
	func() {
		defer func() {
			if cause := recover(); cause != nil && cause != (stepEnds{}) {
				panic(cause)
			}
		}()
		s.do(w)
	}()
	if w.over {
		return
	}
	w.insisting = false
	w.watchWaiting()
	w.keepFiles()
	w.watchLastCard()
	w.tryProtections()
	for _, m := range w.running() {
		allEnds.require(m.Err() == nil, "%v has stopped: %v", m, m.Err())
	}
}

// pick returns one of the choices, or ends the step if there is none. The pick of a step depends on
// the names of the choices and not on their number, so it mostly stays when other steps are left out.
func pick[T any](w *world, choices []T) T {
	need(len(choices) > 0)
	return shuffled(w, choices)[0]
}

func shuffled[T any](w *world, choices []T) []T {
	salt := w.rand.Uint64()
	rank := func(choice T) uint64 {
		h := fnv.New64a()
		switch named := any(choice).(type) {
		case *person:
			fmt.Fprint(h, named.Name)
		case api.Client:
			fmt.Fprint(h, named.Name)
		default:
			fmt.Fprint(h, choice)
		}
		return rand.NewPCG(salt, h.Sum64()).Uint64()
	}
	return slices.SortedStableFunc(slices.Values(choices), func(a, b T) int { return cmp.Compare(rank(a), rank(b)) })
}

func those[T any](all []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(all), func(x T) bool { return !keep(x) })
}

func (w *world) oneIn(n int) bool { return w.rand.IntN(n) == 0 }

func (w *world) running() []*member { return those(w.members, (*member).runs) }

func (w *world) hasMajority() bool { return len(w.running()) > len(w.members)/2 }

// enabledVersion is the command version of the cluster once all members are upgraded.
func (w *world) enabledVersion() uint64 {
	if w.enabled {
		return fsm.CommandVersion
	}
	return w.version
}
