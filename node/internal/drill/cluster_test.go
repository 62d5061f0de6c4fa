package drill_test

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

func (l *fixture) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.log.Write(line)
}

func (l *fixture) logged(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.log.String(), text)
}

func start(t *testing.T, members int) *fixture {
	l := &fixture{t: t}
	l.Cluster = nodetest.StartWith(t, members, nodetest.Options{
		Now:    func(int) time.Time { return time.Now().Add(time.Duration(l.ahead.Load())) },
		Logger: slog.New(slog.NewTextHandler(l, nil)),
	})
	if _, err := l.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
		t.Fatal(err)
	}
	return l
}

// schedule restarts members together, so that they look at their schedules at the same moments.
func (l *fixture) schedule(every time.Duration, members ...*nodetest.Member) {
	l.CrashAll(members...)
	var starting sync.WaitGroup
	for _, m := range members {
		m.Config.DrillEvery = every
		starting.Go(m.Start)
	}
	starting.Wait()
	l.Leader()
}

// pass sets the clocks ahead, and lets each node look at its schedule.
func (l *fixture) pass(d time.Duration) {
	l.ahead.Add(int64(d))
	time.Sleep(65 * time.Second)
}

// drills checks how many drills were opened so far, and returns the newest.
func (l *fixture) drills(want int) (newest *fsm.Ceremony) {
	l.t.Helper()
	count := 0
	for c := range l.Leader().View().Ceremonies() {
		if c.Kind == fsm.CeremonyDrill {
			count, newest = count+1, c
		}
	}
	if count != want {
		l.t.Fatalf("%d drills were opened, want %d", count, want)
	}
	return newest
}

// status checks that a member's warning about drills has a text, or that there is none.
func (l *fixture) status(m *nodetest.Member, want string) api.Drills {
	l.t.Helper()
	s, warning := clustertest.StatusOn(l.Cluster, m, api.TopicDrillDue)
	if !strings.Contains(warning, want) || want == "" && warning != "" {
		l.t.Errorf("%s warns %q, want %q", m.Name, warning, want)
	}
	return *s.Drills
}

func (l *fixture) metrics(m *nodetest.Member, lines ...string) {
	l.t.Helper()
	var scrape []byte
	clustertest.Ask(l.Cluster, m, api.Metrics, nil, &scrape)
	for _, line := range lines {
		if !strings.Contains(string(scrape), "\nkeycustodian_"+line) {
			l.t.Errorf("the metrics of %s lack %q", m.Name, line)
		}
	}
}

func (l *fixture) deny(c *fsm.Ceremony) {
	l.t.Helper()
	o := l.Operators[0]
	signature, err := fsm.SignMessage(o.Key, fsm.DomainDeny, c.Open)
	if err == nil {
		err = l.Leader().Deny(l.t.Context(), c.ID, fsm.Approval{Operator: o.Public().Fingerprint(), Signature: signature}, "not today")
	}
	if err != nil {
		l.t.Fatal(err)
	}
}

func (l *fixture) byHand(m *nodetest.Member) fsm.CeremonyID {
	l.t.Helper()
	opened, err := m.OpenDrill(l.t.Context(), node.CeremonyOptions{})
	if err != nil {
		l.t.Fatal(err)
	}
	l.Approve(opened.ID, 1)
	l.Done(opened.ID)
	return opened.ID
}

func (l *fixture) openGovern(expires time.Duration) *fsm.Ceremony {
	l.t.Helper()
	cluster, _ := l.Leader().View().Cluster()
	proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 1, Policy: cluster.Policy}
	opened, err := l.Leader().OpenGovern(l.t.Context(), proposal, node.CeremonyOptions{Expires: expires})
	if err != nil {
		l.t.Fatal(err)
	}
	row, _ := l.Leader().View().Ceremony(opened.ID)
	return row
}

func TestDrillsFollowTheSchedule(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, 3)
		other := l.Members[2] // has no schedule
		l.metrics(other, "drill_age_seconds -1\n", "drill_every_seconds 0\n")
		for _, m := range l.Members[1:] { // so that both nodes decide before either has opened a drill
			l.Network.Delay(l.Members[0].Host, m.Host, 5*time.Millisecond)
		}
		l.Network.Delay(l.Members[1].Host, other.Host, 5*time.Millisecond)
		l.schedule(30*day, l.Members[:2]...)
		l.pass(0)
		first := l.drills(1)
		approve := "nodectl ceremony approve " + first.ID.String()
		if len(first.Releases) > 0 || first.Approved != 0 || l.logged(approve) != 1 {
			t.Fatalf("before any approval: %d releases, approved at %d, logged %d times", len(first.Releases), first.Approved, l.logged(approve))
		}
		if s := l.status(other, approve); s.Waiting != first.ID.String() || s.Last != nil || len(s.Nodes) != 2 {
			t.Errorf("%+v", s)
		}
		l.metrics(other, "drill_waiting 1\n", "drill_every_seconds 2.592e+06\n", `warnings{topic="drill_due"} 1`)
		if _, err := other.OpenDrill(t.Context(), node.CeremonyOptions{Node: first.Opener}); !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), approve) {
			t.Errorf("a drill by hand at the same node: %v", err)
		}

		l.deny(first)
		l.pass(23 * time.Hour)
		l.drills(1)
		l.status(other, "ended as denied (by operator-0: not today), so the next is opened at")
		l.pass(time.Hour)
		second := l.drills(2)
		l.Approve(second.ID, 1)
		l.Done(second.ID)
		l.pass(29 * day)
		l.drills(2)
		if s := l.status(other, ""); s.Last == nil || s.Last.Ceremony != second.ID.String() || s.Last.Epoch != 1 || s.Waiting != "" {
			t.Errorf("%+v", s)
		}
		l.metrics(other, "drill_waiting 0\n", "drill_age_seconds 2.505")

		l.pass(day)
		l.drills(3)
		l.pass(23 * time.Hour)
		if third := l.drills(3); third.Outcome != fsm.OutcomeExpired {
			t.Errorf("the drill that nobody approved is %q", third.Outcome)
		}
		l.pass(day)
		fourth := l.drills(4)
		l.byHand(other)
		l.pass(0)
		if row, _ := l.Leader().View().Ceremony(fourth.ID); !strings.HasPrefix(row.Detail, "withdrawn") {
			t.Errorf("after a drill by hand, the scheduled one is %q: %s", row.Outcome, row.Detail)
		}
		l.drills(5)
		l.status(other, "")
	})
}

func TestNoDrillThatCannotSucceed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, 2) // both shares are needed
		l.Add()
		m, holder, other := l.Members[0], l.Members[1], l.Members[2]
		m.Config.OpenScratch = func(context.Context) (hsm.Token, error) { return hsm.Token{}, errors.New("it is not plugged in") }
		l.schedule(time.Hour, m)
		l.pass(0)
		l.status(other, "node-0 cannot open it: node-0 has no scratch device")
		l.pass(0)
		if tries := l.logged("it is not plugged in"); tries != 1 {
			t.Errorf("the scratch device was tried %d times in two minutes", tries)
		}

		m.Config.OpenScratch = nil
		l.schedule(time.Hour, m)
		govern := l.openGovern(time.Hour)
		l.pass(0)
		l.status(other, "the govern ceremony "+govern.ID.String()+" has to end first")
		l.deny(govern)

		holder.Crash()
		l.pass(0)
		l.status(other, "1 holders were reached that can give their share, and it takes 2")
		l.drills(0)
		holder.Start()
		l.pass(0)
		opened := l.drills(1)

		m.Crash()
		l.pass(0)
		l.status(other, "nodectl ceremony deny "+opened.ID.String())
		l.Approve(opened.ID, 1)
		l.status(other, "waits for node-0, which does not answer")
	})
}

// The last successful drill stays known when its ceremony is forgotten: after a restart, and at a node
// that joins later.
func TestLastDrillOutlastsItsCeremony(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, 1)
		first := l.Members[0]
		id := l.byHand(first)
		for i := range fsm.MaxCeremonies {
			l.ahead.Add(int64(10 * time.Second))
			if opened := l.openGovern(5 * time.Second); i <= fsm.MaxCeremonies/3 { // only approved ones push it out
				l.Approve(opened.ID, 1)
			} else {
				l.deny(opened)
			}
		}
		if _, ok := first.View().Ceremony(id); ok {
			t.Fatal("the drill is not forgotten")
		}
		first.Restart()
		for _, m := range []*nodetest.Member{first, l.Add()} {
			if s := l.status(m, ""); s.Last == nil || s.Last.Ceremony != id.String() || s.Last.Node != first.Name {
				t.Errorf("%s: %+v", m.Name, s.Last)
			}
		}
	})
}
