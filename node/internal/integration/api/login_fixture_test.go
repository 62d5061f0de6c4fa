package api_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const unverified = "the role is unknown, or"

// loginFixture is a cluster with Transit ports, and an issuer in memory whose host the members allow.
type loginFixture struct {
	*clustertest.Fixture
	issuer *testissuer.Issuer
	web    *http.Client
}

func inCluster(t *testing.T, size int, test func(*testing.T, *loginFixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &loginFixture{issuer: testissuer.New("ES256")}
		f.Fixture = clustertest.Start(t, size, nodetest.Options{Transit: true, Configure: func(m *nodetest.Member) {
			m.Config.JWKS = node.JWKS{Hosts: []string{"issuer.test"}, Transport: f.issuer}
		}})
		f.web = f.TransitClient("127.0.3.1")
		test(t, f)
	})
}

// role returns a client for the subject of the same name. Without an address it pins the issuer's key.
func (f *loginFixture) role(name, address string) *fsm.ClientAdd {
	b := &fsm.LoginBinding{
		Issuer: testissuer.Name, Audience: testissuer.Audience,
		Claims: map[string]string{"sub": name}, JWKSURL: address,
	}
	if address == "" {
		b.Keys = [][]byte{f.issuer.SPKI()}
	}
	return &fsm.ClientAdd{Name: name, Fingerprint: b.Fingerprint(), Role: fsm.RoleUser, Auth: fsm.AuthLogin, Login: b,
		Prefixes: []string{"transit/"}, Verbs: fsm.Sign}
}

func (f *loginFixture) commit(bodies ...fsm.Body) {
	f.T.Helper()
	for _, body := range bodies {
		clustertest.Must(f.T, f.Leader().ProposeAs(f.T.Context(), f.Operators[0].Public().Fingerprint(), body))
	}
	virtualtime.Sleep(time.Second) // followers apply it
}

func (f *loginFixture) jwt(subject string) string { return f.issuer.Sign(testissuer.ClaimsOf(subject)) }

func (f *loginFixture) restart(m *nodetest.Member) {
	f.RestartReady(m)
	f.web.CloseIdleConnections()
}

type answer struct {
	t      testing.TB
	status int
	header http.Header
	body   string
	Auth   struct {
		Token   string `json:"client_token"`
		Seconds int    `json:"lease_duration"`
	}
}

func (a answer) want(status int, words string) answer {
	a.t.Helper()
	if a.status != status || !strings.Contains(a.body, words) {
		a.t.Fatalf("status %d, want %d and %q: %s", a.status, status, words, strings.Split(a.body, "kcs1.")[0])
	}
	return a
}

func (f *loginFixture) ask(m *nodetest.Member, method, path, token, body string) answer {
	f.T.Helper()
	request, _ := http.NewRequest(method, m.TransitURL()+"/v1/"+path, strings.NewReader(body))
	request.Header.Set("X-Vault-Token", token)
	response, err := f.web.Do(request)
	clustertest.Must(f.T, err)
	defer response.Body.Close()
	content, _ := io.ReadAll(response.Body)
	a := answer{t: f.T, status: response.StatusCode, header: response.Header, body: string(content)}
	clustertest.Must(f.T, json.Unmarshal(content, &a))
	return a
}

func (f *loginFixture) login(m *nodetest.Member, role, jwt string) answer {
	f.T.Helper()
	return f.ask(m, "POST", "auth/kubernetes/login", "", fmt.Sprintf(`{"role":%q,"jwt":%q}`, role, jwt))
}

func (f *loginFixture) session(m *nodetest.Member, role string) string {
	f.T.Helper()
	return f.login(m, role, f.jwt(role)).want(200, "kcs1.").Auth.Token
}

func (f *loginFixture) lookUp(m *nodetest.Member, session string) answer {
	f.T.Helper()
	return f.ask(m, "GET", "auth/token/lookup-self", session, "")
}

func (f *loginFixture) sign(m *nodetest.Member, mount, session string) answer {
	f.T.Helper()
	return f.ask(m, "POST", mount+"/sign/k", session, `{"input":"AAAA"}`)
}
