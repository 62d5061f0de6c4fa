package limit_test

import (
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// fixture is a cluster of three with the keys db/a, db/b and other, and the client app.
type fixture struct {
	*nodetest.Cluster
	t        *testing.T
	app      *nodetest.Operator
	operator *client.Client
	// a, b and c are the members in the order in which they count for app.
	a, b, c *nodetest.Member
}

func start(t *testing.T, options nodetest.Options) *fixture {
	l := &fixture{Cluster: nodetest.StartWith(t, 3, options), t: t, app: nodetest.NewOperator("app")}
	for _, name := range []string{"db/a", "db/b", "other"} {
		if _, err := l.Leader().CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
	}
	l.operator = clustertest.Dial(l.Cluster, l.Operators[0], l.Members...)
	l.must(api.ClientAdd, api.ClientAddRequest{Name: "app", Public: l.app.Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: api.Verbs()}, nil)
	order := limit.Counters(l.Leader().View(), l.app.Public().Fingerprint())
	for i, place := range []**nodetest.Member{&l.a, &l.b, &l.c} {
		for _, m := range l.Members {
			if m.ID() == order[i] {
				*place = m
			}
		}
	}
	return l
}

func (l *fixture) must(route string, request, answer any) {
	l.t.Helper()
	if _, err := l.operator.Do(l.t.Context(), route, request, answer); err != nil {
		l.t.Fatal(err)
	}
}

func (l *fixture) limit(to api.Limit) {
	l.t.Helper()
	l.must(api.ClientLimit, api.ClientLimitRequest{Client: "app", Limit: to}, nil)
	time.Sleep(1500 * time.Millisecond) // all nodes have the limit
}

// wantUsed checks the count of app's first limit, when all nodes have heard of it.
func (l *fixture) wantUsed(want int64) {
	l.t.Helper()
	time.Sleep(2 * time.Second)
	var list api.Clients
	if l.must(api.ClientList, nil, &list); list.Clients[0].Limits[0].Used != want {
		l.t.Errorf("%d uses are counted, want %d", list.Clients[0].Limits[0].Used, want)
	}
}

// sign sends one request with so many different digests.
func (l *fixture) sign(c *client.Client, key string, digests int) error {
	q := api.SignRequest{Key: key, Hash: "sha256"}
	for range digests {
		q.Inputs = append(q.Inputs, []byte(rand.Text()+"......"))
	}
	_, err := c.Do(l.t.Context(), api.KeySign, q, nil)
	return err
}

func (l *fixture) signAt(m *nodetest.Member, key string, digests int) error {
	c := clustertest.Dial(l.Cluster, l.app, m)
	defer c.Close()
	return l.sign(c, key, digests)
}

// wantSigned signs at all these members at once, tries times at each, and checks how often that succeeds.
func (l *fixture) wantSigned(want, tries int, members ...*nodetest.Member) {
	l.t.Helper()
	var signed atomic.Int64
	var signing sync.WaitGroup
	for i, m := range members {
		c := clustertest.Dial(l.Cluster, l.app, m)
		signing.Go(func() {
			defer c.Close()
			for range tries {
				if err := l.sign(c, []string{"db/a", "db/b"}[i%2], 1); err == nil {
					signed.Add(1)
				} else if !errors.Is(err, &api.Error{Code: api.CodeLimited}) {
					l.t.Errorf("at %s: %v", m.Name, err)
				}
			}
		})
	}
	if signing.Wait(); int(signed.Load()) != want {
		l.t.Errorf("%d signatures, want %d", signed.Load(), want)
	}
}

func (l *fixture) wantCode(err error, code api.Code, text string) (retry time.Duration) {
	l.t.Helper()
	var said *api.Error
	if !errors.As(err, &said) || said.Code != code || !strings.Contains(said.Message, text) {
		l.t.Fatalf("%v, want %s: %s", err, code, text)
	}
	return time.Duration(said.RetryAfterSeconds * float64(time.Second))
}

// breakDevice makes a member pass all signatures on to the others.
func breakDevice(m *nodetest.Member) {
	m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
}

func TestOneCountForTheCluster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, nodetest.Options{})
		l.limit(api.Limit{Keys: "db/*", Count: 10, PerSeconds: 30})
		time.Sleep(time.Minute) // all devices load the keys, and record that in the log
		index := l.Leader().View().Index()
		l.wantSigned(10, 10, l.Members...)
		if now := l.Leader().View().Index(); now != index {
			t.Errorf("the uses made %d log entries", now-index)
		}
		clustertest.Must(t, l.signAt(l.c, "other", 20))
		clustertest.Must(t, l.sign(l.operator, "db/a", 20))
		retry := l.wantCode(l.signAt(l.c, "db/a", 1), api.CodeLimited, "client app may use db/* 10 times in 30s, and has reached this limit: try again in 31s")
		time.Sleep(retry - 50*time.Millisecond) // a refusal takes a moment
		l.wantSigned(0, 1, l.Members...)
		time.Sleep(50 * time.Millisecond)

		l.wantCode(l.signAt(l.b, "db/a", 11), api.CodeTooLarge, "11 inputs")
		clustertest.Must(t, l.signAt(l.b, "db/a", 4))
		l.wantCode(l.signAt(l.b, "db/a", 7), api.CodeLimited, "")
		l.wantUsed(4)

		breakDevice(l.c)
		clustertest.Must(t, l.signAt(l.c, "db/a", 2))
		l.wantUsed(6)

		// The first node's answer is late, so the client asks the second too.
		slow := clustertest.Dial(l.Cluster, l.app, l.b, l.a)
		clustertest.Must(t, l.sign(slow, "other", 1))
		l.Network.Delay(l.a.Host, l.b.Host, 200*time.Millisecond)
		clustertest.Must(t, l.sign(slow, "db/a", 1))
		if slow.Addresses()[0] != l.a.Addr() {
			t.Error("the second node did not answer")
		}
		l.wantUsed(7)
		l.Network.Delay(l.a.Host, l.b.Host, 0)

		l.limit(api.Limit{Keys: "db/*", Count: 8, PerSeconds: 30})
		l.wantSigned(1, 2, l.Members...)
		l.must(api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "db/*"}, nil)
		time.Sleep(time.Second)
		l.wantSigned(6, 2, l.Members...)
	})
}

func TestNodesThatAreCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, nodetest.Options{})
		l.limit(api.Limit{Keys: "db/*", Count: 10, PerSeconds: 3600})
		l.wantSigned(4, 2, l.b, l.c)
		time.Sleep(time.Second)

		// Each group allows what is left.
		l.Network.Partition(l.a.Host, l.b.Host)
		l.Network.Partition(l.a.Host, l.c.Host)
		l.wantSigned(6, 10, l.b, l.c)
		l.wantCode(l.sign(clustertest.Dial(l.Cluster, l.app, l.b, l.a), "db/a", 1), api.CodeLimited, "")
		l.wantSigned(3, 3, l.a)

		// Their counts are added up.
		l.Network.HealAll()
		time.Sleep(5 * time.Second)
		l.wantSigned(0, 1, l.Members...)
		l.wantUsed(13)

		// Two nodes that do not reach each other hear of each other's counts through the third.
		l.limit(api.Limit{Keys: "db/*", Count: 20, PerSeconds: 3600})
		l.Network.Partition(l.a.Host, l.b.Host)
		time.Sleep(3 * time.Second)
		l.wantSigned(5, 5, l.a)
		time.Sleep(2 * time.Second)
		l.wantSigned(2, 5, l.b)
	})
}

func TestCountsOutlastRestarts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, nodetest.Options{Dir: t.TempDir()})
		l.limit(api.Limit{Keys: "db/*", Count: 10, PerSeconds: 3600})
		l.wantSigned(3, 1, l.Members...)
		time.Sleep(time.Second)

		// The next member takes over, and the first comes back without its file.
		l.a.Crash()
		clustertest.Must(t, os.Remove(filepath.Join(l.a.Config.Dir, "uses")))
		l.wantSigned(4, 2, l.b, l.c)
		l.Leader()
		l.a.Start()
		l.Eventually("the node has its state", func() bool { return l.a.Ready() == nil })
		l.wantCode(l.signAt(l.a, "db/a", 4), api.CodeLimited, "")
		clustertest.Must(t, l.signAt(l.a, "db/a", 1))

		l.CrashAll()
		time.Sleep(30 * time.Minute)
		for _, m := range l.Members {
			m.Start()
		}
		l.Eventually("the nodes have their state", func() bool { return errors.Join(l.a.Ready(), l.b.Ready(), l.c.Ready()) == nil })
		time.Sleep(2 * time.Second)
		l.wantSigned(2, 3, l.Members...)
		if retry := l.wantCode(l.signAt(l.c, "db/a", 1), api.CodeLimited, ""); retry < 29*time.Minute || retry > 31*time.Minute {
			t.Errorf("half an hour after the first uses, they count for another %v", retry)
		}
	})
}

func TestHoursAtEveryNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { // it begins on Saturday, 1 January 2000, at 09:00 in Tokyo
		var ahead [3]atomic.Int64
		l := start(t, nodetest.Options{Now: func(member int) time.Time { return time.Now().Add(time.Duration(ahead[member].Load())) }})
		l.limit(api.Limit{Keys: "db/a", Hours: &api.Hours{Days: []string{"sat"}, From: "09:10", Until: "17:00", Zone: "Asia/Tokyo"}})
		var retry time.Duration
		for _, m := range l.Members {
			retry = l.wantCode(l.signAt(m, "db/a", 1), api.CodeLimited, "only at these hours: sat 09:10-17:00 Asia/Tokyo: try again in 9m")
			clustertest.Must(t, l.signAt(m, "db/b", 1))
		}

		first := l.Members[0]
		ahead[0].Store(int64(retry))
		clustertest.Must(t, l.signAt(first, "db/a", 1))
		breakDevice(first)
		l.wantCode(l.signAt(first, "db/a", 1), api.CodeUnavailable, "only at these hours")
		ahead[1].Store(int64(retry))
		clustertest.Must(t, l.signAt(first, "db/a", 1))
	})
}

// A caller repeats a use until it is approved. That does not use up its limit.
func TestUsesThatNeedApprovalsAreNotCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := start(t, nodetest.Options{})
		rule, err := l.Leader().OpenKeyRule(t.Context(), "db/a", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		l.Approve(rule.ID, 1)
		l.Done(rule.ID)
		l.limit(api.Limit{Keys: "db/*", Count: 1, PerSeconds: 3600})
		for range 2 {
			l.wantCode(l.signAt(l.b, "db/a", 1), api.CodeUnapproved, "")
		}
		l.wantUsed(0)
		l.limit(api.Limit{Keys: "db/*", Hours: &api.Hours{From: "12:00", Until: "13:00", Zone: "UTC"}})
		l.wantCode(l.signAt(l.b, "db/a", 1), api.CodeLimited, "only at these hours")
	})
}
