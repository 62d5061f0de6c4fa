package ceremony_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const day = 24 * time.Hour

// fixture is a cluster with a key, whose clocks a test can set ahead.
type fixture struct {
	*nodetest.Cluster
	t     *testing.T
	ahead atomic.Int64

	mu  sync.Mutex
	log strings.Builder
}

func (f *fixture) Write(line []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.log.Write(line)
}

func (f *fixture) logged(text string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return strings.Count(f.log.String(), text)
}

func start(t *testing.T, members int) *fixture {
	f := &fixture{t: t}
	f.Cluster = nodetest.StartWith(t, members, nodetest.Options{
		Now:    func(int) time.Time { return time.Now().Add(time.Duration(f.ahead.Load())) },
		Logger: slog.New(slog.NewTextHandler(f, nil)),
	})
	if _, err := f.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
		t.Fatal(err)
	}
	return f
}

// schedule restarts members together, so that they look at their schedules at the same moments.
func (f *fixture) schedule(every time.Duration, members ...*nodetest.Member) {
	f.CrashAll(members...)
	var starting sync.WaitGroup
	for _, m := range members {
		m.Config.DrillEvery = every
		starting.Go(m.Start)
	}
	starting.Wait()
	f.Leader()
}

// pass sets the clocks ahead, and lets each node look at its schedule.
func (f *fixture) pass(d time.Duration) {
	f.ahead.Add(int64(d))
	time.Sleep(65 * time.Second)
}

// drills checks how many drills were opened so far, and returns the newest.
func (f *fixture) drills(want int) (newest *fsm.Ceremony) {
	f.t.Helper()
	count := 0
	for c := range f.Leader().View().Ceremonies() {
		if c.Kind == fsm.CeremonyDrill {
			count, newest = count+1, c
		}
	}
	if count != want {
		f.t.Fatalf("%d drills were opened, want %d", count, want)
	}
	return newest
}

// status checks that a member's warning about drills has a text, or that there is none.
func (f *fixture) status(m *nodetest.Member, want string) api.Drills {
	f.t.Helper()
	s, warning := clustertest.StatusOn(f.Cluster, m, api.TopicDrillDue)
	if !strings.Contains(warning, want) || want == "" && warning != "" {
		f.t.Errorf("%s warns %q, want %q", m.Name, warning, want)
	}
	return *s.Drills
}

func (f *fixture) metrics(m *nodetest.Member, lines ...string) {
	f.t.Helper()
	var scrape []byte
	clustertest.Call(f.Cluster, m, api.Metrics, nil, &scrape)
	for _, line := range lines {
		if !strings.Contains(string(scrape), "\nkeycustodian_"+line) {
			f.t.Errorf("the metrics of %s lack %q", m.Name, line)
		}
	}
}

func (f *fixture) deny(c *fsm.Ceremony) {
	f.t.Helper()
	o := f.Operators[0]
	signature, err := fsm.SignMessage(o.Key, fsm.DomainDeny, c.Open)
	if err == nil {
		err = f.Leader().Deny(f.t.Context(), c.ID, fsm.Approval{Operator: o.Public().Fingerprint(), Signature: signature}, "not today")
	}
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) byHand(m *nodetest.Member) fsm.CeremonyID {
	f.t.Helper()
	opened, err := clustertest.CeremoniesOf(m.Node).OpenDrill(f.t.Context(), node.CeremonyOptions{})
	if err != nil {
		f.t.Fatal(err)
	}
	f.Approve(opened.ID, 1)
	f.Done(opened.ID)
	return opened.ID
}

func (f *fixture) openGovern(expires time.Duration) *fsm.Ceremony {
	f.t.Helper()
	cluster, _ := f.Leader().View().Cluster()
	proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 1, Policy: cluster.Policy}
	opened, err := clustertest.CeremoniesOf(f.Leader().Node).OpenOperatorChange(f.t.Context(), proposal, node.CeremonyOptions{Expires: expires})
	if err != nil {
		f.t.Fatal(err)
	}
	row, _ := f.Leader().View().Ceremony(opened.ID)
	return row
}

func TestDrillsFollowTheSchedule(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := start(t, 3)
		other := f.Members[2] // has no schedule
		f.metrics(other, "drill_age_seconds -1\n", "drill_every_seconds 0\n")
		for _, m := range f.Members[1:] { // so that both nodes decide before either has opened a drill
			f.Network.Delay(f.Members[0].Host, m.Host, 5*time.Millisecond)
		}
		f.Network.Delay(f.Members[1].Host, other.Host, 5*time.Millisecond)
		f.schedule(30*day, f.Members[:2]...)
		f.pass(0)
		first := f.drills(1)
		approve := "nodectl approve " + first.ID.String()
		if len(first.Releases) > 0 || first.Approved != 0 || f.logged(approve) != 1 {
			t.Fatalf("before any approval: %d releases, approved at %d, logged %d times", len(first.Releases), first.Approved, f.logged(approve))
		}
		if s := f.status(other, approve); s.Waiting != first.ID.String() || s.Last != nil || len(s.Nodes) != 2 {
			t.Errorf("%+v", s)
		}
		f.metrics(other, "drill_waiting 1\n", "drill_every_seconds 2.592e+06\n", `warnings{topic="drill_due"} 1`)
		if _, err := clustertest.CeremoniesOf(other.Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: first.Opener}); !errors.Is(err, fsm.WrongState) ||
			!strings.Contains(clustertest.WithHint(err), approve) {
			t.Errorf("a drill by hand at the same node: %v", err)
		}

		f.deny(first)
		f.pass(23 * time.Hour)
		f.drills(1)
		f.status(other, "ended as denied (by operator-0: not today), so the next one is scheduled for")
		f.pass(time.Hour)
		second := f.drills(2)
		f.Approve(second.ID, 1)
		f.Done(second.ID)
		f.pass(29 * day)
		f.drills(2)
		if s := f.status(other, ""); s.Last == nil || s.Last.Ceremony != second.ID.String() || s.Last.Epoch != 1 || s.Waiting != "" {
			t.Errorf("%+v", s)
		}
		f.metrics(other, "drill_waiting 0\n", "drill_age_seconds 2.505")

		f.pass(day)
		f.drills(3)
		f.pass(23 * time.Hour)
		if third := f.drills(3); third.Outcome != fsm.OutcomeExpired {
			t.Errorf("the drill that nobody approved is %q", third.Outcome)
		}
		f.pass(day)
		fourth := f.drills(4)
		f.byHand(other)
		f.pass(0)
		if row, _ := f.Leader().View().Ceremony(fourth.ID); !strings.HasPrefix(row.Detail, "withdrawn") {
			t.Errorf("after a drill by hand, the scheduled one is %q: %s", row.Outcome, row.Detail)
		}
		f.drills(5)
		f.status(other, "")
	})
}

func TestNoDrillThatCannotSucceed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := start(t, 2) // both shares are needed
		f.Add()
		m, holder, other := f.Members[0], f.Members[1], f.Members[2]
		m.Config.OpenScratch = func(context.Context) (hsm.Token, error) { return hsm.Token{}, errors.New("it is not plugged in") }
		f.schedule(time.Hour, m)
		f.pass(0)
		f.status(other, "node-0 cannot open the drill: node-0 has no scratch device")
		f.pass(0)
		if tries := f.logged("it is not plugged in"); tries != 1 {
			t.Errorf("the scratch device was tried %d times in two minutes", tries)
		}

		m.Config.OpenScratch = nil
		f.schedule(time.Hour, m)
		govern := f.openGovern(time.Hour)
		f.pass(0)
		f.status(other, "the govern ceremony "+govern.ID.String()+" must finish first")
		f.deny(govern)

		holder.Crash()
		f.pass(0)
		f.status(other, "1 holder is available, but the threshold is 2")
		f.drills(0)
		holder.Start()
		f.pass(0)
		opened := f.drills(1)

		m.Crash()
		f.pass(0)
		f.status(other, "nodectl ceremony deny "+opened.ID.String())
		f.Approve(opened.ID, 1)
		f.status(other, "waiting for node node-0, which does not respond")
	})
}

// The last successful drill stays known when its ceremony is forgotten: after a restart, and at a node
// that joins later.
func TestLastDrillOutlastsItsCeremony(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := start(t, 1)
		first := f.Members[0]
		id := f.byHand(first)
		for i := range fsm.MaxRetainedCeremonies {
			f.ahead.Add(int64(10 * time.Second))
			if opened := f.openGovern(5 * time.Second); i <= fsm.MaxRetainedCeremonies/3 { // only approved ones push it out
				f.Approve(opened.ID, 1)
			} else {
				f.deny(opened)
			}
		}
		if _, ok := first.View().Ceremony(id); ok {
			t.Fatal("the drill is not forgotten")
		}
		first.Restart()
		for _, m := range []*nodetest.Member{first, f.Add()} {
			if s := f.status(m, ""); s.Last == nil || s.Last.Ceremony != id.String() || s.Last.Node != first.Name {
				t.Errorf("%s: %+v", m.Name, s.Last)
			}
		}
	})
}
