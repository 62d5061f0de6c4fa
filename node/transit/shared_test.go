package transit_test

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// host knows clients by their tokens. A JWT is the token of its role.
type host struct {
	clients  map[string]transit.Identity
	health   transit.Health
	refusals []transit.Refusal
}

func (h *host) Authenticate(_ *http.Request, token string) (transit.Identity, error) {
	if id, known := h.clients[token]; known {
		return id, nil
	}
	if token == "unconfirmed" {
		return transit.Identity{}, &api.Error{Code: api.CodeNoQuorum, Message: "no majority"}
	}
	return transit.Identity{}, &api.Error{Code: api.CodeUnauthenticated, Message: "unknown"}
}

func (h *host) Login(r *http.Request, role, jwt string) (string, transit.Identity, error) {
	id, err := h.Authenticate(r, jwt)
	return "session of " + role, id, err
}

func (h *host) Health() transit.Health                        { return h.health }
func (h *host) Refused(_ *http.Request, what transit.Refusal) { h.refusals = append(h.refusals, what) }

// user is a client's custodian that looks keys up through another one, if the client has the verb.
type user struct {
	custodian.Custodian
	all  custodian.Custodian
	verb api.Verb
}

func (u user) KeyToUse(ctx context.Context, name string, verb api.Verb) (api.Key, error) {
	if verb != u.verb {
		return api.Key{}, &api.Error{Code: api.CodeNotAllowed}
	}
	key, err := u.all.Key(ctx, name)
	_, number, _ := custodian.ParseRef(name)
	if version, usable := custodian.Version(key, number); usable {
		key.Versions = []api.KeyVersion{version}
	}
	return key, err
}

func withToken(t *testing.T, h http.Handler, token string) *served {
	return &served{TB: t, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("X-Vault-Token", token)
		h.ServeHTTP(w, r)
	})}
}

func pathOfRoute(route transit.Route) string {
	return strings.NewReplacer("{mount}", "db", "{key}", "k", "{any}", "db", "{kind}", "wrapped", "{hash}", "sha2-256",
		"{bytes}", "8", "{source}", "all", "{type}", "public-key", "{export}", "signing-key", "{version}", "1",
	).Replace(route.Path)
}

func TestSharedRoutesNeedAToken(t *testing.T) { synctest.Test(t, testSharedRoutesNeedAToken) }

func testSharedRoutesNeedAToken(t *testing.T) {
	h := &host{}
	var open []string
	for _, route := range transit.SharedRoutes() {
		if route.Open {
			open = append(open, strings.TrimPrefix(route.Path, "/v1/"))
			continue
		}
		for token, status := range map[string]int{"": 403, "wrong": 403, "unconfirmed": 503} {
			h.refusals = nil
			w, body := httptest.NewRecorder(), strings.NewReader("{}")
			withToken(t, transit.NewShared(h), token).ServeHTTP(w, httptest.NewRequest(route.Method, pathOfRoute(route), body))
			if w.Code != status || body.Len() != 2 || !slices.Equal(h.refusals, []transit.Refusal{{Status: status, Reason: "token"}}) {
				t.Errorf("%v with %q: %d, %d bytes unread, counted %v", route, token, w.Code, body.Len(), h.refusals)
			}
		}
	}
	if got := fmt.Sprint(open); got != "[sys/seal-status sys/init sys/leader sys/health auth/{any}/login]" {
		t.Errorf("open: %s", got)
	}
}

func TestSharedRights(t *testing.T) {
	t.Parallel()
	owner, h := serve(t), &host{clients: map[string]transit.Identity{}}
	all, handler := custodian.FromClient(owner.cluster.Client()), transit.NewShared(h)
	add := func(verb api.Verb, custodian custodian.Custodian) *served {
		id := transit.Identity{Client: string(verb), Prefixes: []string{"db/", "ci/job-"}, Custodian: user{custodian, all, verb}}
		h.clients[id.Client] = id
		return withToken(t, handler, id.Client)
	}
	owner.must("PUT web/keys/other", "")
	creator := add(api.VerbCreate, custodian.FromClient(owner.limited(fsm.Create)))
	creator.must("PUT db/keys/ec", object("type", "ecdsa-p256"))
	creator.must("PUT db/sub/keys/aes", "")
	creator.refuses("PUT web/keys/new", "", 403, "The client needs")
	owner.must("PUT db/sub/keys/aes/rotate", "")
	owner.must("PUT db/sub/keys/aes/config", object("min_encryption_version", 2))

	signature := add(api.VerbSign, all).must("PUT db/sign/ec", object("input", ""))["signature"]
	blind := custodian.FromClient(owner.limited(fsm.Encrypt))
	encrypter, signed := add(api.VerbEncrypt, blind), object("input", "", "signature", signature)
	encrypter.refuses("PUT db/sign/ec", object("input", ""), 403, "client set encrypt --add-verbs sign")
	encrypter.refuses("GET db/sub/keys/aes", "", 403, "--add-verbs list")
	encrypter.must("PUT db/sub/encrypt/aes", object("plaintext", "", "key_version", 2))
	encrypter.refuses("PUT db/sub/encrypt/aes", object("plaintext", "", "key_version", 1), 400, "min_encryption_version")
	owner.must("PUT db/keys/ec/rotate", "")
	add(api.VerbSign, all).refuses("PUT db/sign/ec", object("key_version", 3), 400, "")
	encrypter.refuses("PUT db/verify/ec", signed, 403, "--add-verbs verify")
	if got := add(api.VerbVerify, blind).must("PUT db/verify/ec", signed); got["valid"] != true {
		t.Errorf("verified: %v", got)
	}

	lister := add(api.VerbList, custodian.FromClient(owner.limited(fsm.List)))
	encrypter.must("PUT sys/mounts/db/new", object("type", "transit"))
	encrypter.must("GET sys/mounts/db/new", "")
	for who, want := range map[*served]string{encrypter: "[ci/ db/]", lister: "[ci/ db/ db/sub/]"} {
		if got := fmt.Sprint(slices.Sorted(maps.Keys(who.must("GET sys/mounts", "")))); got != want {
			t.Errorf("mounts: %s, want %s", got, want)
		}
		if got := who.must("GET sys/internal/ui/mounts/db/keys/ec", "")["path"]; got != "db/" {
			t.Errorf("the mount of a key: %v", got)
		}
		who.refuses("GET sys/mounts/web", "", 400, "No secret engine mount")
		who.refuses("PUT sys/mounts/web", object("type", "transit"), 403, "no access to keys under")
	}
	for _, what := range []string{"DELETE sys/mounts/db", "PUT auth/token/create", "PUT auth/token/revoke-self"} {
		lister.refuses(what, "", 400, "not supported")
	}
	lister.refuses("PUT auth/userpass/login/me", "", 404, "no handler")
	for _, route := range transit.SharedRoutes() {
		status, said := lister.ask(route.Method+" "+strings.TrimPrefix(pathOfRoute(route), "/v1/"), "")
		if status == 500 || strings.Contains(fmt.Sprint(said), "agent") {
			t.Errorf("%v: %d %v", route, status, said)
		}
	}
}

func TestSharedLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		app := transit.Identity{Client: "app", Ends: time.Now().Add(time.Hour), Custodian: user{}}
		handler := transit.NewShared(&host{clients: map[string]transit.Identity{"good": app}})
		stale, good := withToken(t, handler, "stale"), withToken(t, handler, "good")
		for _, c := range []struct {
			who               *served
			path, body, token string
		}{
			{stale, "jwt/login", object("role", "app", "jwt", "good"), "session of app"},
			{stale, "k8s/prod/login", object("role", "app", "jwt", "good\n"), "session of app"},
			{stale, "approle/login", object("role_id", "app", "secret_id", "good"), "good"},
			{good, "token/renew-self", object("increment", "9h"), "good"},
		} {
			_, said := c.who.ask("PUT auth/"+c.path, c.body)
			auth, _ := said["auth"].(map[string]any)
			if auth["client_token"] != c.token || auth["lease_duration"] != 3600.0 || auth["renewable"] != true {
				t.Errorf("%s: %v", c.path, said)
			}
		}
		if got := good.must("GET auth/token/lookup-self", ""); got["ttl"] != 3600.0 || got["display_name"] != "app" {
			t.Errorf("lookup: %v", got)
		}
		for body, status := range map[string]int{
			"": 400, object("role_id", "app"): 400, object("role", "app", "jwt", "bad"): 403,
			object("role_id", "other", "secret_id", "good"):      403,
			object("role_id", "app", "secret_id", "bad"):         403,
			object("role_id", "app", "secret_id", "unconfirmed"): 503,
			strings.Repeat(" ", transit.MaxOpenBody+1):           413,
		} {
			good.refuses("PUT auth/any/login", body, status, "")
		}
	})
}

func TestSharedHealth(t *testing.T) {
	for health, want := range map[transit.Health][2]int{
		{Sealed: true}: {503, 503}, {Quorum: true}: {503, 503}, {Ready: true}: {200, 503},
		{Ready: true, Quorum: true}: {200, 200},
	} {
		s := withToken(t, transit.NewShared(&host{health: health}), "")
		for i, query := range []string{"", "?quorum=true"} {
			if status, said := s.ask("GET sys/health"+query, ""); status != want[i] || said["sealed"] != health.Sealed {
				t.Errorf("%+v %s: %d %v", health, query, status, said)
			}
		}
	}
}

// A small request cannot take much of a node's memory.
func TestSharedBatchIsBounded(t *testing.T) {
	h := &host{clients: map[string]transit.Identity{"t": {Custodian: &instant{}}}}
	s, items := withToken(t, transit.NewShared(h), "t"), make([]struct{}, 1000)
	s.must("PUT db/encrypt/k", object("batch_input", items, "plaintext", make([]byte, 30)))
	s.refuses("PUT db/encrypt/k", object("batch_input", items, "plaintext", make([]byte, 4000)), 413, "for each item")
	s.refuses("PUT db/encrypt/k", object("plaintext", "", "more", make([]int, 32000)), 413, "32000 values")
}

func TestTheRootNamespaceAtANode(t *testing.T) {
	t.Parallel()
	owner, h := serve(t), &host{clients: map[string]transit.Identity{}}
	all, handler := custodian.FromClient(owner.cluster.Client()), transit.NewShared(h)
	owner.must("PUT db/keys/k", object("type", "ecdsa-p256"))
	owner.must("PUT root/db/keys/k", object("type", "ed25519"))
	inRoot := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("X-Vault-Namespace", "root")
		handler.ServeHTTP(w, r)
	})
	for prefix, want := range map[string]string{"db/": "ecdsa-p256", "root/db/": "ed25519", "": "ed25519"} {
		h.clients["token"] = transit.Identity{Prefixes: []string{prefix}, Custodian: user{Custodian: all}}
		if got := withToken(t, inRoot, "token").must("GET db/keys/k", "")["type"]; got != want {
			t.Errorf("a client with the prefix %q reads a key of type %v, want %s", prefix, got, want)
		}
	}
	owner.another(custodian.FromClient(owner.limited(fsm.List))).refuses("GET root/db/keys/k", "", 403, "VAULT_NAMESPACE")
}

func TestAdviceForALargeBody(t *testing.T) {
	t.Parallel()
	s, large := serve(t), strings.Repeat(" ", transit.MaxBody+1)
	for operation, advice := range map[string]string{"sign": "prehashed", "verify": "prehashed", "encrypt": "datakey"} {
		s.refuses("PUT db/"+operation+"/k", large, 413, advice)
	}
}
