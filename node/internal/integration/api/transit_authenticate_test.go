package api_test

import (
	"encoding/base64"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// example returns a request for a route, about the key a/k.
func example(t *testing.T, route transit.Route) (request, body string) {
	path := strings.NewReplacer("/v1/", "", "{mount}", "a", "{any}", "a", "{key}", "k", "{kind}", "plaintext",
		"{hash}", "sha2-256", "{bytes}", "8", "{export}", "signing-key", "{type}", "public-key", "{version}", "1",
		"{source}", "all").Replace(route.Path)
	if strings.Contains(path, "{") {
		t.Fatalf("%s has a new variable", route.Path)
	}
	if route.Method == "PUT" {
		body = `{"input":"YQ==","plaintext":"YQ==","ciphertext":"vault:v1:YQ==","signature":"vault:v1:YQ==",` +
			`"deletion_allowed":true,"min_available_version":1}`
	}
	return route.Method + " " + path, body
}

func TestEveryRouteRefusesInvalidTokens(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		f.Create(f.at, "a/k", hsm.ECDSAP256)
		ended, removed := f.token("ended", "a/", fsm.AllVerbs, time.Minute), f.token("removed", "a/", fsm.AllVerbs, 0)
		f.want(200, ended, "PUT a/sign/k", input)
		f.want(200, removed, "PUT a/sign/k", input)
		f.propose(&fsm.ClientRemove{Fingerprint: f.fingerprint(removed)})
		virtualtime.Sleep(time.Minute + time.Second)
		var open []string
		for _, route := range transit.SharedRoutes() {
			request, body := example(t, route)
			if route.Open {
				open = append(open, request)
				continue
			}
			f.want(403, "", request, body, "missing client token")
			f.want(403, newToken(), request, body, "invalid token")
			f.want(403, removed, request, body, "invalid token")
			f.want(403, ended, request, body, "expired at")
		}
		const want = "GET sys/seal-status, GET sys/init, GET sys/leader, GET sys/health, PUT auth/a/login"
		if got := strings.Join(open, ", "); got != want {
			t.Errorf("these routes need no token: %s", got)
		}
		const appRole = `{"role_id":%q,"secret_id":%q}`
		for role, token := range map[string]string{"owner": newToken(), "ended": ended, "removed": removed, "x": f.owner} {
			f.want(403, "", "PUT auth/approle/login", fmt.Sprintf(appRole, role, token))
		}
		f.want(200, removed, "PUT auth/approle/login", fmt.Sprintf(appRole, "owner", f.owner), f.owner)
	})
}

// A client with another prefix gets the same answers whether or not a key exists, also just after its owner's use.
func TestNoRouteShowsAnotherClientsKey(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		other := f.token("other", "b/", fsm.AllVerbs&^fsm.Random, 0)
		ask := func(route transit.Route) string {
			request, body := example(t, route)
			answer, text := f.send(other, request, body)
			if answer.StatusCode < 400 && strings.Contains(route.Path, "{key}") || strings.Contains(text, `"a/":`) {
				t.Errorf("%s: %d %s", request, answer.StatusCode, text)
			}
			if route.Open {
				text = "" // it has the time
			}
			return answer.Status + text
		}
		without := map[transit.Route]string{}
		for _, route := range transit.SharedRoutes() {
			without[route] = ask(route)
		}
		f.Create(f.at, "a/k", hsm.ECDSAP256)
		for route, want := range without {
			f.want(200, f.owner, "PUT a/sign/k", input, "vault:v1:")
			if got := ask(route); got != want {
				t.Errorf("%v: with the key %s, without it %s", route, got, want)
			}
		}
	})
}

func TestARefusalByTheKeyDoesNotAdviseMoreRights(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		spec := node.KeySpec{Name: "a/named", Type: hsm.ECDSAP256}
		spec.Clients = append(spec.Clients, f.fingerprint(f.owner))
		_, err := f.at.CreateKey(t.Context(), spec)
		clustertest.Must(t, err)
		token := f.token("other", "a/", fsm.Sign|fsm.MAC, 0)
		for request, cause := range map[string]string{"PUT a/sign/named": "--add-client", "PUT a/hmac/ec": "not for mac"} {
			if _, got := f.send(token, request, input); !strings.Contains(got, cause) || strings.Contains(got, "--add-verbs") {
				t.Errorf("%s: %s", request, got)
			}
		}
		f.want(403, f.token("few", "a/", fsm.MAC, 0), "PUT a/sign/named", input, "--add-verbs sign")
	})
}

func TestPublicValuesAreNoTokens(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		operator := f.Operators[0].Public()
		for _, text := range []string{
			operator.Fingerprint().String(), base64.StdEncoding.EncodeToString(operator.Public),
			f.at.Fingerprint().String(), f.fingerprint(f.owner).String(), "owner",
		} {
			f.want(403, text, "GET auth/token/lookup-self", "")
			f.want(403, api.ClientTokenPrefix+text, "GET auth/token/lookup-self", "")
		}
		token := newToken() // whose hash is added as if it were a key's
		f.propose(&fsm.ClientAdd{
			Name: "key", Fingerprint: f.fingerprint(token), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Sign,
		})
		f.want(403, token, "PUT a/sign/ec", input, "invalid token")
	})
}

func TestANodeInAMinority(t *testing.T) {
	testtier.Long(t)
	options := nodetest.Options{Policy: fsm.Policy{StaleFor: (3 * time.Minute).Milliseconds()}}
	run(t, 3, options, func(t *testing.T, f *transitFixture) {
		f.at = f.Follower()
		f.want(200, f.owner, "PUT a/sign/ec", input)
		f.want(200, "", "GET sys/health?quorum=true", "")
		for _, m := range f.Members {
			if m != f.at {
				f.Network.Partition(m.Host, f.at.Host)
			}
		}
		added := f.token("added", "a/", fsm.Sign, 0)
		f.propose(&fsm.ClientRemove{Fingerprint: f.fingerprint(f.owner)})
		virtualtime.Sleep(20 * time.Second)
		f.want(200, f.owner, "PUT a/sign/ec", input)
		f.want(200, "", "GET sys/health", "")
		f.want(503, "", "GET sys/health?quorum=true", "")
		f.want(503, added, "PUT a/sign/ec", input)
		f.want(503, f.owner, "PUT a/sign/unknown", input)
		f.want(503, f.owner, "PUT a/keys/ec/rotate", "")
		virtualtime.Sleep(3 * time.Minute)
		f.want(503, f.owner, "GET a/keys/ec", "")
		f.want(503, "", "GET sys/health", "")
		f.Network.HealAll()
		f.Eventually("the node is back", func() bool { return f.at.Ready() == nil })
		f.want(200, added, "PUT a/sign/ec", input)
		f.want(403, f.owner, "PUT a/sign/ec", input)
	})
}

func TestATokenAfterAClockThatWasAhead(t *testing.T) {
	var ahead atomic.Int64
	configure := func(m *nodetest.Member) {
		m.Config.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	}
	run(t, 1, nodetest.Options{Configure: configure}, func(t *testing.T, f *transitFixture) {
		virtualtime.Sleep(15 * time.Second) // until its first poll of the clocks, a new node trusts the log's time
		token := f.token("app", "a/", fsm.Sign, 12*time.Hour)
		runAhead := func(client string, d time.Duration) {
			ahead.Store(int64(24 * time.Hour))
			f.token(client, "a/", fsm.Sign, 0) // moves the log's time
			virtualtime.Sleep(d)
			f.want(403, token, "PUT a/sign/ec", input, "expired at")
			ahead.Store(0)
			virtualtime.Sleep(15 * time.Second)
		}

		runAhead("first", time.Minute)
		f.want(200, token, "PUT a/sign/ec", input)

		runAhead("second", 2*time.Hour+time.Minute) // long enough for the node to trust the wrong time
		f.want(403, token, "PUT a/sign/ec", input, "expired at")
		if _, warned := clustertest.StatusOn(f.Cluster, f.at, api.TopicClientEnd); !strings.Contains(warned, "app") {
			t.Errorf("the status does not name the client that ended early: %q", warned)
		}
		f.propose(&fsm.ClientSet{Fingerprint: f.fingerprint(token), ValidFor: time.Hour.Milliseconds()})
		ahead.Store(int64(24 * time.Hour))
		f.want(200, token, "PUT a/sign/ec", input)
	})
}
