package keys_test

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

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// limitFixture is a cluster of three with the keys db/a, db/b and other, and the client app.
type limitFixture struct {
	*nodetest.Cluster
	t        *testing.T
	app      *nodetest.Operator
	operator *client.Client
	// a, b and c are the members in the order in which they count for app.
	a, b, c *nodetest.Member
}

func startLimitFixture(t *testing.T, options nodetest.Options) *limitFixture {
	f := &limitFixture{Cluster: nodetest.StartWith(t, 3, options), t: t, app: nodetest.NewOperator("app")}
	for _, name := range []string{"db/a", "db/b", "other"} {
		if _, err := f.Leader().CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
	}
	f.operator = clustertest.Dial(f.Cluster, f.Operators[0], f.Members...)
	f.must(api.ClientAdd, api.ClientAddRequest{Name: "app", Public: f.app.Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: api.Verbs()}, nil)
	order := limit.RankMembersForTest(f.Leader().View(), f.app.Public().Fingerprint())
	for i, place := range []**nodetest.Member{&f.a, &f.b, &f.c} {
		for _, m := range f.Members {
			if m.ID() == order[i] {
				*place = m
			}
		}
	}
	return f
}

func (f *limitFixture) must(route string, request, answer any) {
	f.t.Helper()
	if _, err := f.operator.Do(f.t.Context(), route, request, answer); err != nil {
		f.t.Fatal(err)
	}
}

func (f *limitFixture) limit(to api.Limit) {
	f.t.Helper()
	f.must(api.ClientLimit, api.ClientLimitRequest{Client: "app", Limit: to}, nil)
	time.Sleep(1500 * time.Millisecond) // all nodes have the limit
}

// wantUsed checks the count of app's first limit, when all nodes have heard of it.
func (f *limitFixture) wantUsed(want int64) {
	f.t.Helper()
	time.Sleep(2 * time.Second)
	var list api.Clients
	if f.must(api.ClientList, nil, &list); list.Clients[0].Limits[0].Used != want {
		f.t.Errorf("%d uses are counted, want %d", list.Clients[0].Limits[0].Used, want)
	}
}

// sign sends one request with so many different digests.
func (f *limitFixture) sign(c *client.Client, key string, digests int) error {
	q := api.SignRequest{Key: key, Hash: "sha256"}
	for range digests {
		q.Inputs = append(q.Inputs, []byte(rand.Text()+"......"))
	}
	_, err := c.Do(f.t.Context(), api.KeySign, q, nil)
	return err
}

func (f *limitFixture) signAt(m *nodetest.Member, key string, digests int) error {
	c := clustertest.Dial(f.Cluster, f.app, m)
	defer c.Close()
	return f.sign(c, key, digests)
}

// wantSigned signs at all these members at once, tries times at each, and checks how often that succeeds.
func (f *limitFixture) wantSigned(want, tries int, members ...*nodetest.Member) {
	f.t.Helper()
	var signed atomic.Int64
	var signing sync.WaitGroup
	for i, m := range members {
		c := clustertest.Dial(f.Cluster, f.app, m)
		signing.Go(func() {
			defer c.Close()
			for range tries {
				if err := f.sign(c, []string{"db/a", "db/b"}[i%2], 1); err == nil {
					signed.Add(1)
				} else if !errors.Is(err, &api.Error{Code: api.CodeLimited}) {
					f.t.Errorf("at %s: %v", m.Name, err)
				}
			}
		})
	}
	if signing.Wait(); int(signed.Load()) != want {
		f.t.Errorf("%d signatures, want %d", signed.Load(), want)
	}
}

func (f *limitFixture) wantCode(err error, code api.Code, text string) (retry time.Duration) {
	f.t.Helper()
	var said *api.Error
	if !errors.As(err, &said) || said.Code != code || !strings.Contains(said.Message, text) {
		f.t.Fatalf("%v, want %s: %s", err, code, text)
	}
	return time.Duration(said.RetryAfterSeconds * float64(time.Second))
}

// breakDevice makes a member pass all signatures on to the others.
func breakDevice(m *nodetest.Member) {
	m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
}

func TestOneCountForTheCluster(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startLimitFixture(t, nodetest.Options{})
		f.limit(api.Limit{Keys: "db/*", Count: 10, PerSeconds: 30})
		virtualtime.Sleep(time.Minute) // all devices load the keys, and record that in the log
		index := f.Leader().View().Index()
		f.wantSigned(10, 10, f.Members...)
		if now := f.Leader().View().Index(); now != index {
			t.Errorf("the uses made %d log entries", now-index)
		}
		clustertest.Must(t, f.signAt(f.c, "other", 20))
		clustertest.Must(t, f.sign(f.operator, "db/a", 20))
		retry := f.wantCode(f.signAt(f.c, "db/a", 1), api.CodeLimited,
			"client app may use db/* 10 times in 30 seconds, and has reached this limit: try again in 31 seconds")
		virtualtime.Sleep(retry - 50*time.Millisecond) // a refusal takes a moment
		f.wantSigned(0, 1, f.Members...)
		virtualtime.Sleep(50 * time.Millisecond)

		f.wantCode(f.signAt(f.b, "db/a", 11), api.CodeTooLarge, "11 inputs")
		clustertest.Must(t, f.signAt(f.b, "db/a", 4))
		f.wantCode(f.signAt(f.b, "db/a", 7), api.CodeLimited, "")
		f.wantUsed(4)

		breakDevice(f.c)
		clustertest.Must(t, f.signAt(f.c, "db/a", 2))
		f.wantUsed(6)

		// The first node's answer is late, so the client asks the second too.
		slow := clustertest.Dial(f.Cluster, f.app, f.b, f.a)
		clustertest.Must(t, f.sign(slow, "other", 1))
		f.Network.Delay(f.a.Host, f.b.Host, 200*time.Millisecond)
		clustertest.Must(t, f.sign(slow, "db/a", 1))
		if slow.Addresses()[0] != f.a.Addr() {
			t.Error("the second node did not answer")
		}
		f.wantUsed(7)
		f.Network.Delay(f.a.Host, f.b.Host, 0)

		f.limit(api.Limit{Keys: "db/*", Count: 8, PerSeconds: 30})
		f.wantSigned(1, 2, f.Members...)
		f.must(api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "db/*"}, nil)
		virtualtime.Sleep(time.Second)
		f.wantSigned(6, 2, f.Members...)
	})
}

func TestNodesThatAreCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startLimitFixture(t, nodetest.Options{})
		f.limit(api.Limit{Keys: "db/*", Count: 10, PerSeconds: 3600})
		f.wantSigned(4, 2, f.b, f.c)
		virtualtime.Sleep(time.Second)

		// Each group allows what is left.
		f.Network.Partition(f.a.Host, f.b.Host)
		f.Network.Partition(f.a.Host, f.c.Host)
		f.wantSigned(6, 10, f.b, f.c)
		f.wantCode(f.sign(clustertest.Dial(f.Cluster, f.app, f.b, f.a), "db/a", 1), api.CodeLimited, "")
		f.wantSigned(3, 3, f.a)

		// Their counts are added up. The cut holds back the first calls to a, whose uses b has counted
		// since. If they arrived, a could count them again, so they are dropped.
		f.Network.Drop(f.a.Host, f.b.Host)
		f.Network.Drop(f.a.Host, f.c.Host)
		f.Network.HealAll()
		virtualtime.Sleep(5 * time.Second)
		f.wantSigned(0, 1, f.Members...)
		f.wantUsed(13)

		// Two nodes that do not reach each other hear of each other's counts through the third.
		f.limit(api.Limit{Keys: "db/*", Count: 20, PerSeconds: 3600})
		f.Network.Partition(f.a.Host, f.b.Host)
		virtualtime.Sleep(3 * time.Second)
		f.wantSigned(5, 5, f.a)
		virtualtime.Sleep(2 * time.Second)
		f.wantSigned(2, 5, f.b)
	})
}

func TestCountsOutlastRestarts(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startLimitFixture(t, nodetest.Options{Dir: t.TempDir()})
		f.limit(api.Limit{Keys: "db/*", Count: 10, PerSeconds: 3600})
		f.wantSigned(3, 1, f.Members...)
		virtualtime.Sleep(time.Second)

		// The next member takes over, and the first comes back without its file.
		f.a.Crash()
		clustertest.Must(t, os.Remove(filepath.Join(f.a.Config.Dir, "uses")))
		f.wantSigned(4, 2, f.b, f.c)
		f.Leader()
		f.a.Start()
		f.Eventually("the node has its state", func() bool { return f.a.Ready() == nil })
		f.wantCode(f.signAt(f.a, "db/a", 4), api.CodeLimited, "")
		clustertest.Must(t, f.signAt(f.a, "db/a", 1))

		f.CrashAll()
		virtualtime.Sleep(30 * time.Minute)
		for _, m := range f.Members {
			m.Start()
		}
		f.Eventually("the nodes have their state", func() bool { return errors.Join(f.a.Ready(), f.b.Ready(), f.c.Ready()) == nil })
		virtualtime.Sleep(2 * time.Second)
		f.wantSigned(2, 3, f.Members...)
		if retry := f.wantCode(f.signAt(f.c, "db/a", 1), api.CodeLimited, ""); retry < 29*time.Minute || retry > 31*time.Minute {
			t.Errorf("half an hour after the first uses, they count for another %v", retry)
		}
	})
}

func TestHoursAtEveryNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { // it begins on Saturday, 1 January 2000, at 09:00 in Tokyo
		var ahead [3]atomic.Int64
		f := startLimitFixture(t, nodetest.Options{Now: func(member int) time.Time { return time.Now().Add(time.Duration(ahead[member].Load())) }})
		f.limit(api.Limit{Keys: "db/a", Hours: &api.Hours{Days: []string{"sat"}, From: "09:10", Until: "17:00", Zone: "Asia/Tokyo"}})
		var retry time.Duration
		for _, m := range f.Members {
			retry = f.wantCode(f.signAt(m, "db/a", 1), api.CodeLimited, "only at these hours: sat 09:10-17:00 Asia/Tokyo: try again in 9 minutes")
			clustertest.Must(t, f.signAt(m, "db/b", 1))
		}

		first := f.Members[0]
		ahead[0].Store(int64(retry))
		clustertest.Must(t, f.signAt(first, "db/a", 1))
		breakDevice(first)
		f.wantCode(f.signAt(first, "db/a", 1), api.CodeUnavailable, "only at these hours")
		ahead[1].Store(int64(retry))
		clustertest.Must(t, f.signAt(first, "db/a", 1))
	})
}

// A caller repeats a use until it is approved. That does not use up its limit.
func TestUsesThatNeedApprovalsAreNotCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startLimitFixture(t, nodetest.Options{})
		rule, err := clustertest.OpenKeyRule(t.Context(), f.Leader().Node, "db/a", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(rule.ID, 1)
		f.Done(rule.ID)
		f.limit(api.Limit{Keys: "db/*", Count: 1, PerSeconds: 3600})
		for range 2 {
			f.wantCode(f.signAt(f.b, "db/a", 1), api.CodeUnapproved, "")
		}
		f.wantUsed(0)
		f.limit(api.Limit{Keys: "db/*", Hours: &api.Hours{From: "12:00", Until: "13:00", Zone: "UTC"}})
		f.wantCode(f.signAt(f.b, "db/a", 1), api.CodeLimited, "only at these hours")
	})
}
