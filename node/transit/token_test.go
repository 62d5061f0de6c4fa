package transit_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/transit"
)

const permanent = "the permanent token"

// onlyRandom is a custodian for tests that need one operation, and no cluster.
type onlyRandom struct{ noCluster }

func (onlyRandom) Random(_ context.Context, n int) ([]byte, error) { return make([]byte, n), nil }

// holder is a program that sends a token to a handler.
type holder struct {
	*served
	handler         http.Handler
	token, accessor string
}

// holding returns a program that sends a token, and further headers as NAME: VALUE.
func holding(t testing.TB, handler http.Handler, token string, headers ...string) *holder {
	send := func(w http.ResponseWriter, r *http.Request) {
		for _, header := range append([]string{"X-Vault-Token: " + token, "X-Vault-Request: true"}, headers...) {
			name, value, _ := strings.Cut(header, ": ")
			r.Header.Set(name, value)
		}
		handler.ServeHTTP(w, r)
	}
	return &holder{served: &served{TB: t, Handler: http.HandlerFunc(send)}, handler: handler, token: token}
}

// ownerOf returns the owner of a new handler.
func ownerOf(t testing.TB, config transit.Config) *holder {
	if config.Custodian == nil {
		config.Custodian = onlyRandom{}
	}
	return holding(t, transit.New(config), config.Token)
}

// withOwner runs a test on virtual time, with the owner of a port.
func withOwner(t *testing.T, test func(t *testing.T, owner *holder)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(t, ownerOf(t, transit.Config{Token: permanent})) })
}

// auth makes a request that must return a token.
func (h *holder) auth(what, body string) map[string]any {
	h.Helper()
	status, content := h.ask(what, body)
	auth, _ := content["auth"].(map[string]any)
	if status != http.StatusOK || auth == nil {
		h.Fatalf("%s %s: %d %v", what, body, status, content)
	}
	return auth
}

func (h *holder) obtain(what, body string) *holder {
	h.Helper()
	auth := h.auth(what, body)
	made := holding(h.TB, h.handler, auth["client_token"].(string))
	made.accessor = auth["accessor"].(string)
	return made
}

func (h *holder) create(pairs ...any) *holder {
	h.Helper()
	return h.obtain("PUT auth/token/create", object(pairs...))
}

// at returns the holder of the same token at another's handler.
func (h *holder) at(other *holder) *holder { return holding(h.TB, other.handler, h.token) }

func (h *holder) works() {
	h.Helper()
	h.must("PUT db/random", "")
}

func (h *holder) hasEnded() {
	h.Helper()
	h.refuses("PUT db/random", "", 403, "invalid token")
}

func (h *holder) does(what, body string) {
	h.Helper()
	if status, content := h.ask(what, body); status != http.StatusNoContent {
		h.Fatalf("%s %s: %d %v", what, body, status, content)
	}
}

// includes checks that an answer has the fields of want, which is JSON.
func includes(t testing.TB, got map[string]any, want string) {
	t.Helper()
	var fields map[string]any
	if err := json.Unmarshal([]byte(want), &fields); err != nil {
		t.Fatal(err)
	}
	for name, value := range fields {
		if fmt.Sprint(got[name]) != fmt.Sprint(value) {
			t.Errorf("%s: %v, want %v", name, got[name], value)
		}
	}
}

func TestTokenLifetime(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		for body, lifetime := range map[string]time.Duration{
			`{"ttl":"90s"}`: 90 * time.Second, `{"ttl":90}`: 90 * time.Second, `{"lease":"2m"}`: 2 * time.Minute, `{"ttl":"2d"}`: 48 * time.Hour,
			`{"explicit_max_ttl":"1h"}`: time.Hour, `{"ttl":"2h","explicit_max_ttl":"1h"}`: time.Hour, `{"ttl":"2h","period":"1h"}`: time.Hour,
			`{"ttl":"9000h"}`: 768 * time.Hour, `{"period":"9000h"}`: 768 * time.Hour,
			`{"ttl":"20m","explicit_max_ttl":"20m","display_name":"terraform","num_uses":0,"renewable":false,"type":"","entity_alias":""}`: 20 * time.Minute,
		} {
			auth := owner.auth("PUT auth/token/create", body)
			includes(t, auth, object("lease_duration", lifetime.Seconds()))
			job := holding(t, owner.handler, auth["client_token"].(string))
			virtualtime.Sleep(lifetime - time.Second)
			job.works()
			includes(t, job.must("GET auth/token/lookup-self", ""), `{"ttl":1}`)
			virtualtime.Sleep(time.Second)
			job.hasEnded()
			owner.refuses("PUT auth/token/renew", object("token", job.token), 400, "token not found")
		}
		short, lasting := owner.create("ttl", "1ms"), owner.create()
		virtualtime.Sleep(10000 * time.Hour)
		short.hasEnded()
		includes(t, lasting.must("GET auth/token/lookup-self", ""), `{"ttl":0,"expire_time":null,"renewable":false}`)
	})
}

func TestTokenRenewal(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		job := owner.create("ttl", "1h", "explicit_max_ttl", "3h")
		virtualtime.Sleep(50 * time.Minute)
		includes(t, job.auth("PUT auth/token/renew-self", `{"increment":0}`), object("lease_duration", 3600, "client_token", job.token))
		includes(t, owner.auth("PUT auth/token/renew", object("token", job.token, "increment", "70m")), `{"lease_duration":4200}`)
		virtualtime.Sleep(time.Hour)
		status, content := owner.ask("PUT auth/token/renew-accessor", object("accessor", job.accessor, "increment", "9h"))
		if status != 200 || !strings.Contains(fmt.Sprint(content["warnings"]), "max_ttl") {
			t.Fatalf("beyond its maximum: %d %v", status, content)
		}
		includes(t, content["auth"].(map[string]any), `{"lease_duration":4200,"client_token":""}`)
		virtualtime.Sleep(70 * time.Minute)
		job.hasEnded()

		periodic, plain := owner.create("period", "500h"), owner.create("ttl", "500h")
		virtualtime.Sleep(400 * time.Hour)
		includes(t, plain.auth("PUT auth/token/renew-self", ""), object("lease_duration", 368*3600))
		for range 3 {
			includes(t, periodic.auth("PUT auth/token/renew-self", `{"increment":1}`), object("lease_duration", 500*3600))
			virtualtime.Sleep(400 * time.Hour)
		}
		plain.hasEnded()
		owner.create("ttl", "1h", "renewable", false).refuses("PUT auth/token/renew-self", "", 400, "not renewable")
		includes(t, owner.auth("PUT auth/token/renew-self", ""), `{"lease_duration":0,"renewable":false}`)
	})
}

func TestTokenUses(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		job := owner.create("num_uses", 3, "ttl", "1h")
		job.works()
		includes(t, owner.must("PUT auth/token/lookup", object("token", job.token)), `{"num_uses":2}`)
		includes(t, job.must("GET auth/token/lookup-self", ""), `{"num_uses":1}`)
		job.must("GET sys/init", "")
		includes(t, job.must("GET auth/token/lookup-self", ""), `{"num_uses":-1,"ttl":3600}`)
		job.hasEnded()
		owner.refuses("PUT auth/token/lookup", object("token", job.token), 403, "bad token")
	})
}

func TestTokenLookup(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		job := owner.create("period", "1h", "explicit_max_ttl", "2h", "display_name", "night job", "meta", map[string]string{"team": "db"})
		virtualtime.Sleep(time.Minute)
		want := `{"ttl":3540,"creation_ttl":3600,"period":3600,"explicit_max_ttl":7200,"creation_time":946684800,"expire_time":"2000-01-01T01:00:00Z",
			"display_name":"token-night-job","meta":{"team":"db"},"policies":["root"],"orphan":false,"renewable":true,"path":"auth/token/create",`
		includes(t, job.must("GET auth/token/lookup-self", ""), want+`"id":"`+job.token+`"}`)
		includes(t, job.must("PUT auth/token/lookup", ""), want+`"accessor":"`+job.accessor+`"}`)
		includes(t, owner.must("PUT auth/token/lookup-accessor", object("accessor", job.accessor)), want+`"id":""}`)
		owner.refuses("PUT auth/token/lookup-accessor", object("accessor", "none"), 400, "invalid accessor")
		holding(t, owner.handler, "", "Authorization: Bearer "+job.token).works()
	})
}

func TestTokenRevocation(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		for _, revoke := range []func(*holder){
			func(h *holder) { h.does("PUT auth/token/revoke-self", "") },
			func(h *holder) { owner.does("PUT auth/token/revoke", object("token", h.token)) },
			func(h *holder) { owner.does("PUT auth/token/revoke-accessor", object("accessor", h.accessor)) },
			func(*holder) { time.Sleep(time.Hour) },
		} {
			parent, other := owner.create("ttl", "1h"), owner.create()
			child := parent.create("period", "9h")
			grandchild := child.obtain("PUT auth/approle/login", "")
			includes(t, grandchild.must("GET auth/token/lookup-self", ""), `{"ttl":3600}`)
			revoke(parent)
			for _, h := range []*holder{parent, child, grandchild} {
				h.hasEnded()
			}
			other.works()
			owner.does("PUT auth/token/revoke", object("token", parent.token))
		}
		parent := owner.create()
		child := parent.create()
		owner.does("PUT auth/token/revoke-orphan", object("token", parent.token))
		parent.hasEnded()
		includes(t, child.must("GET auth/token/lookup-self", ""), `{"orphan":true}`)
		includes(t, owner.auth("PUT auth/token/create-orphan", ""), `{"orphan":true}`)

		owner.refuses("PUT auth/token/revoke-self", "", 400, "delete the file vault-token")
		child.refuses("PUT auth/token/revoke", object("token", permanent), 400, "delete the file vault-token")
		owner.works()
	})
}

func TestTokenCannotEscape(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		parent, other := owner.create("ttl", "1h"), owner.create("ttl", "1h")
		job := parent.create()
		child := job.create()
		job.refuses("PUT auth/token/create", `{"no_parent":true}`, 400, "orphan")
		job.refuses("PUT auth/token/create-orphan", "", 400, "orphan")
		job.refuses("PUT auth/token/revoke-orphan", object("token", job.token), 400, "orphan")
		for _, what := range []string{"lookup", "renew", "revoke"} {
			for _, h := range []*holder{parent, other} {
				job.refuses("PUT auth/token/"+what+"-accessor", object("accessor", h.accessor), 403, "descend")
			}
		}
		listed := fmt.Sprint(job.must("LIST auth/token/accessors", "")["keys"])
		if len(strings.Fields(listed)) != 2 || !strings.Contains(listed, job.accessor) || !strings.Contains(listed, child.accessor) {
			t.Errorf("accessors: %s", listed)
		}
		job.does("PUT auth/token/revoke-accessor", object("accessor", child.accessor))

		for _, what := range []string{"PUT auth/token/create", "PUT auth/userpass/login/me"} {
			owner.create("num_uses", 1).refuses(what, "", 400, "restricted use token")
			owner.create("policies", []string{"default"}).refuses(what, "", 403, "only the default policy")
			if made := owner.obtain(what, ""); made.token == permanent {
				t.Errorf("%s returns the permanent token", what)
			}
		}
		powerless := owner.create("policies", "default")
		powerless.refuses("PUT db/random", "", 403, "only the default policy")
		includes(t, powerless.must("GET auth/token/lookup-self", ""), object("policies", []string{"default"}, "ttl", 768*3600))
		owner.create("policies", []string{"default", "root"}).works()
	})
}

func TestTokenOfNamespace(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		job := holding(t, owner.handler, permanent, "X-Vault-Namespace: team").create()
		for _, h := range []*holder{job, job.create()} {
			h.must("PUT team/db/random", "")
			holding(t, owner.handler, h.token, "X-Vault-Namespace: team/").works()
			h.refuses("PUT teams/db/random", "", 403, "namespace team/")
			h.refuses("PUT sys/mounts/db", "", 403, "namespace team/")
		}
		holding(t, owner.handler, job.token, "X-Vault-Namespace: other").refuses("PUT auth/token/create", "", 403, "namespace team/")
	})
}

func TestTokenRefusals(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		for body, words := range map[string]string{
			`{"policies":["encrypt-only"]}`: "policies", `{"policies":"root,app"}`: "policies",
			`{"policies":["default"],"no_default_policy":true}`: "no_default_policy",
			`{"id":"mine"}`: "id", `{"type":"batch"}`: "type", `{"entity_alias":"me"}`: "entity_alias", `{"role_name":"app"}`: "role_name",
			`{"bound_cidrs":["10.0.0.0/8"]}`: "bound_cidrs", `{"token_bound_cidrs":"10.0.0.0/8"}`: "token_bound_cidrs", `{"wrap_ttl":"1m"}`: "wrap_ttl",
			`{"ttl":"soon"}`: "ttl", `{"ttl":-1}`: "ttl", `{"period":"-1h"}`: "period", `{"num_uses":-1}`: "num_uses", `{"renewable":"perhaps"}`: "renewable",
			object("meta", map[string]string{"a": strings.Repeat("x", 2000)}): "meta", object("display_name", strings.Repeat("x", 2000)): "display_name",
		} {
			owner.refuses("PUT auth/token/create", body, 400, words)
		}
		owner.refuses("PUT auth/token/create/app", "", 400, "roles")
		owner.refuses("PUT auth/token/roles/app", "", 400, "roles")
		owner.refuses("PUT sys/policies/acl/app", "", 400, "policies")
		owner.refuses("PUT sys/wrapping/unwrap", "", 400, "wrapping")
		owner.refuses("PUT auth/token/revoke", "", 400, "missing token")
		owner.refuses404(t, "LIST auth/token/accessors")
	})
}

// The socket needs no token, but does not take one that has ended for none.
func TestTokensOnSocket(t *testing.T) {
	t.Parallel()
	socket := ownerOf(t, transit.Config{})
	job := socket.create("num_uses", 1)
	job.works()
	job.hasEnded()
	job.obtain("PUT auth/approle/login", `{"role_id":"app","secret_id":"any"}`).works()
	foreign := holding(t, socket.handler, "hvs.of-a-vault")
	foreign.works()
	foreign.does("PUT auth/token/revoke-self", "")
	socket.refuses("PUT auth/token/revoke", object("token", permanent), 400, "vault-token")
	socket.refuses("PUT auth/token/lookup", object("token", "anything"), 403, "bad token")
}

func TestNumberOfTokens(t *testing.T) {
	withOwner(t, func(t *testing.T, owner *holder) {
		job := owner.create()
		first := job.obtain("PUT auth/approle/login", "")
		virtualtime.Sleep(time.Second)
		second := job.obtain("PUT auth/approle/login", "")
		for range 999 {
			job.create("ttl", "1h")
		}
		first.hasEnded()
		second.works()
		job.create("ttl", "1h")
		job.refuses("PUT auth/token/create", "", 400, "1000 tokens")
		owner.create()
		virtualtime.Sleep(time.Hour)
		job.create()
	})
}

// status makes a request from any goroutine.
func (h *holder) status(method, path string) int {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(method, "/v1/"+path, nil))
	return w.Code
}
