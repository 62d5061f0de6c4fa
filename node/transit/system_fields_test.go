package transit_test

import (
	"crypto/rand"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The files of testdata/compare/system have the names and types of all fields in OpenBao's answers.
func systemFile(name string) string { return "testdata/compare/system/" + name + ".txt" }

// typesOf returns the status, and NAME:TYPE for each field. A ! marks a value that is not zero, false or empty.
func typesOf(status int, body map[string]any) string {
	return strings.Join(appendTypes([]string{fmt.Sprint(status)}, "", body), " ")
}

func appendTypes(all []string, at string, object map[string]any) []string {
	for _, name := range slices.Sorted(maps.Keys(object)) {
		if strings.HasSuffix(name, "/") && name != "s/" { // another mount
			continue
		}
		kind, set := "null", false
		switch v := object[name].(type) {
		case map[string]any:
			kind, all = "object", appendTypes(all, at+name+".", v)
		case []any:
			kind, set = "list", len(v) > 0
		case bool:
			kind, set = "flag", v
		case float64:
			kind, set = "number", v != 0
		case string:
			kind, set = "text", v != "" && name != "commit_date" // which depends on how OpenBao was built
			if _, err := time.Parse(time.RFC3339, v); set && err == nil {
				kind = "time"
			}
		}
		all = append(all, at+name+":"+kind+map[bool]string{true: "!"}[set])
	}
	return all
}

// mayBeEmpty has the fields for which there is no value here. The manual lists them.
var mayBeEmpty = []string{"request_id", "entity_id", "service_account_uid"}

// hasField reports whether an answer has a field of OpenBao's, and a value where OpenBao has one.
func hasField(answer, field string) bool {
	name, kind, typed := strings.Cut(field, ":")
	switch last := name[strings.LastIndex(name, ".")+1:]; {
	case !typed:
		return strings.HasPrefix(answer, field) // the status
	case kind == "null" || last == "warnings":
		kind = ""
	case slices.Contains(mayBeEmpty, last):
		kind = "text"
	}
	return strings.Contains(answer, " "+name+":"+kind)
}

func TestSystemAnswersHaveEveryField(t *testing.T) {
	t.Parallel()
	for name, ours := range map[string]*side{"agent": agentSide(t), "port": portSide(t)} {
		ours.typed = true
		for _, c := range slices.Concat(readCases(t, systemFile("both")), readCases(t, systemFile(name))) {
			got := ours.answer(t, c.request)
			if c.openBao == "204" && strings.HasPrefix(got, "200") { // with a warning
				continue
			}
			lacking := slices.DeleteFunc(strings.Fields(c.openBao), func(field string) bool { return hasField(got, field) })
			if len(lacking) > 0 || !strings.HasPrefix(c.openBao, "2") {
				t.Errorf("%s: %s: the %s lacks %v", c.place, c.request, name, lacking)
			}
		}
	}
}

const serviceAccount = "system:serviceaccount:shop:web"

// withJWT gives a side the variable jwt, and returns its issuer.
func (s *side) withJWT() *testissuer.Issuer {
	issuer, claims := testissuer.New("ES256"), testissuer.ClaimsOf(serviceAccount)
	claims["aud"] = []string{testissuer.Audience}
	claims["kubernetes.io"] = map[string]any{"namespace": "shop", "serviceaccount": map[string]string{"name": "web", "uid": "1"}}
	s.saved["jwt"] = issuer.Sign(claims)
	return issuer
}

// portSide is a node's port with the login web, and with the token app in place of the root token.
func portSide(t *testing.T) *side {
	c, token := nodetest.StartWith(t, 1, nodetest.Options{Transit: true}), api.ClientTokenPrefix+rand.Text()+rand.Text()
	m := c.Leader()
	s := newSide(&httputil.ReverseProxy{Transport: c.TransitClient("127.0.3.1").Transport, Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(&url.URL{Scheme: "https", Host: m.Config.TransitListen})
		if r.In.Header.Get("X-Vault-Token") == rootToken {
			r.Out.Header.Set("X-Vault-Token", token)
		}
	}})
	s.saved["app.secret_id"] = token
	login := &fsm.LoginBinding{Issuer: testissuer.Name, Audience: testissuer.Audience,
		Claims: map[string]string{"sub": serviceAccount}, Keys: [][]byte{s.withJWT().SPKI()}}
	for _, add := range []*fsm.ClientAdd{
		{Name: "app", Auth: fsm.AuthToken, Fingerprint: fsm.TokenFingerprint(m.Cluster(), token)},
		{Name: "web", Auth: fsm.AuthLogin, Fingerprint: login.Fingerprint(), Login: login},
	} {
		add.Role, add.Prefixes, add.Verbs, add.Ends = fsm.RoleUser, []string{"s/"}, fsm.AllVerbs, time.Now().Add(time.Hour).UnixMilli()
		if err := m.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), add); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// withLogins gives OpenBao the roles of portSide.
func withLogins(t *testing.T, s *side) {
	reviews := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"status":{"authenticated":true,"audiences":[%q],"user":{"username":%q,"uid":"1"}}}`, testissuer.Audience, serviceAccount)
	}))
	t.Cleanup(reviews.Close)
	key := string(s.withJWT().PEM())
	for _, request := range []string{
		`PUT sys/auth/approle {"type":"approle"}`, `PUT sys/auth/jwt {"type":"jwt"}`, `PUT sys/auth/kubernetes {"type":"kubernetes"}`,
		`PUT auth/approle/role/app {"role_id":"app"}`, `app = PUT auth/approle/role/app/secret-id`,
		"PUT auth/jwt/config " + object("jwt_validation_pubkeys", key, "jwt_supported_algs", "ES256"),
		"PUT auth/jwt/role/web " + object("role_type", "jwt", "user_claim", "sub", "bound_audiences", testissuer.Audience),
		"PUT auth/kubernetes/config " + object("kubernetes_host", reviews.URL, "disable_local_ca_jwt", true, "kubernetes_ca_cert", key),
		"PUT auth/kubernetes/role/web " + object("bound_service_account_names", "web", "bound_service_account_namespaces", "shop"),
	} {
		if got := s.answer(t, request); got[0] != '2' {
			t.Fatalf("%s: %s", request, got)
		}
	}
}

// recordSystem checks or updates the files, with an OpenBao of its own.
func recordSystem(t *testing.T) {
	theirs := newSide(startOpenBao(t))
	withLogins(t, theirs)
	theirs.typed = true
	for _, name := range []string{"both", "port", "agent"} {
		var text strings.Builder
		for _, c := range readCases(t, systemFile(name)) {
			got := theirs.answer(t, c.request)
			if fmt.Fprintf(&text, "%s%s\n\t%s\n", c.above, c.request, got); got != c.openBao && !*update {
				t.Errorf("%s: recorded:\n%s\nnow:\n%s", c.place, c.openBao, got)
			}
		}
		if *update {
			if err := os.WriteFile(systemFile(name), []byte(text.String()), 0o644); err != nil {
				t.Fatal(err)
			}
		}
	}
}
