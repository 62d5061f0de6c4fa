package clients

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// site is a cluster behind a balancer, with the client app. Sessions last a minute.
type site struct {
	*nodetest.Cluster
	t       *testing.T
	serving atomic.Pointer[nodetest.Member]
	app     *fsm.ClientAdd
	method  string
	secret  string // the JWT or the token
}

// situation is a kind of login, and what happens after the first minute.
type situation struct {
	name, method string
	nodes        int
	validFor     time.Duration
	event        func(*site)
	endsSessions bool
}

var situations = []situation{
	{name: "jwt", method: "jwt"},
	{name: "approle without an end", method: "approle"},
	{name: "approle for 90 days", method: "approle", validFor: 90 * 24 * time.Hour},
	{name: "changed in place", method: "kubernetes", event: func(s *site) {
		keys := [][]byte{s.app.Login.Keys[0], testissuer.New("ES256").SPKI()}
		slices.SortFunc(keys, bytes.Compare)
		s.commit(&fsm.ClientSet{Fingerprint: s.app.Fingerprint, Login: &fsm.LoginChange{Keys: keys}})
	}},
	{name: "removed and added", method: "kubernetes", endsSessions: true, event: func(s *site) {
		s.commit(&fsm.ClientRemove{Fingerprint: s.app.Fingerprint})
		s.commit(s.app)
	}},
	{name: "replaced node", method: "kubernetes", nodes: 3, endsSessions: true, event: func(s *site) {
		former := s.serving.Swap(s.Members[0])
		s.Add()
		check(s.t, former.Leave(s.t.Context(), "replaced"))
	}},
}

func (c situation) start(t *testing.T) *site {
	s := &site{Cluster: nodetest.StartWith(t, max(1, c.nodes), nodetest.Options{Transit: true}), t: t, method: c.method}
	s.serving.Store(s.Members[len(s.Members)-1])
	s.app = &fsm.ClientAdd{Name: "app", Role: fsm.RoleUser, Prefixes: []string{"db/"}, Verbs: fsm.AllVerbs}
	if c.validFor != 0 {
		s.app.Ends = time.Now().Add(c.validFor).UnixMilli()
	}
	if c.method == "approle" {
		s.secret = api.ClientTokenPrefix + rand.Text() + rand.Text()
		s.app.Auth, s.app.Fingerprint = fsm.AuthToken, fsm.TokenFingerprint(s.Leader().Cluster(), s.secret)
	} else {
		issuer := testissuer.New("ES256")
		s.secret = issuer.Sign(testissuer.ClaimsOf("app"))
		s.app.Login = &fsm.LoginBinding{Issuer: testissuer.Name, Audience: testissuer.Audience,
			Claims: map[string]string{"sub": "app"}, Keys: [][]byte{issuer.SPKI()}, SessionSeconds: 60}
		s.app.Auth, s.app.Fingerprint = fsm.AuthLogin, s.app.Login.Fingerprint()
	}
	s.commit(s.app)
	return s
}

func (s *site) commit(body fsm.Body) {
	check(s.t, s.Leader().ProposeAs(s.t.Context(), s.Operators[0].Public().Fingerprint(), body))
}

// counter counts the requests of one program.
type counter struct {
	next                           func(*http.Request) (*http.Response, error)
	logins, renewals, uses, failed atomic.Int64
}

func (s *site) balancer() *counter {
	nodes := s.TransitClient("127.0.3.1").Transport
	return &counter{next: func(r *http.Request) (*http.Response, error) {
		r = r.Clone(r.Context())
		r.URL.Scheme, r.URL.Host = "https", s.serving.Load().Config.TransitListen
		return nodes.RoundTrip(r)
	}}
}

func (c *counter) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := c.next(r)
	switch path.Base(r.URL.Path) {
	case "login":
		c.logins.Add(1)
	case "renew-self":
		c.renewals.Add(1)
	case "random":
		if c.uses.Add(1); r.Context().Err() == nil && (err != nil || response.StatusCode != http.StatusOK) {
			c.failed.Add(1)
		}
	}
	return response, err
}

// atMost checks that the program has worked, within these counts.
func (c *counter) atMost(t *testing.T, program string, logins, renewals, failed int64) {
	t.Helper()
	t.Logf("%s: %d logins, %d renewals, %d of %d requests failed",
		program, c.logins.Load(), c.renewals.Load(), c.failed.Load(), c.uses.Load())
	if c.logins.Load() > logins || c.renewals.Load() > renewals || c.failed.Load() > failed || c.uses.Load() < 100 {
		t.Errorf("want at most %d, %d and %d, of at least 100", logins, renewals, failed)
	}
}

// program makes a request each second until ctx ends.
type program func(ctx context.Context, s *site, through *counter)

// observe runs programs side by side. A session that ends early may fail requests for the rest of its minute.
func (c situation) observe(t *testing.T, minutes int64, programs map[string]program) {
	s := c.start(t)
	logins, renewals, failed := 2*minutes, 4*minutes, int64(0)
	if c.method == "approle" {
		logins, renewals = 1, 1
	} else if c.endsSessions {
		renewals, failed = renewals+20, 60
	}
	var running sync.WaitGroup
	defer running.Wait()
	for name, run := range programs {
		counted := s.balancer()
		running.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Duration(minutes)*time.Minute)
			defer cancel()
			run(ctx, s, counted)
			counted.atMost(t, fmt.Sprint(c.name, ", ", name), logins, renewals, failed)
		})
	}
	if pause(t.Context(), 65*time.Second) && c.event != nil {
		c.event(s)
	}
}

// pause reports whether ctx has lasted that long.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func TestSessionsOfTheGoClient(t *testing.T) {
	for _, c := range situations {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { c.observe(t, 5, map[string]program{"Go": goClient}) })
		})
	}
}

// This takes three minutes of real time. t.Parallel would run only one situation for each processor.
func TestSessionsOfPrograms(t *testing.T) {
	programs := map[string]program{"hvac": hvac, "bao agent": baoAgent(openBao(t))}
	var running sync.WaitGroup
	for _, c := range situations {
		running.Go(func() { t.Run(c.name, func(t *testing.T) { c.observe(t, 3, programs) }) })
	}
	running.Wait()
}
