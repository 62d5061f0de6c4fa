package api_test

import (
	"crypto/rand"
	"io"
	"log/slog"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const (
	source    = "127.0.3.1" // of all requests, as behind a balancer
	input     = `{"input":"YQ=="}`
	plaintext = `{"plaintext":"YQ=="}`
)

// transitFixture is a cluster with Transit ports, the keys a/ec and a/aes, and the client "owner" with all rights to a/.
type transitFixture struct {
	*clustertest.Fixture
	at    *nodetest.Member // gets the requests
	http  *http.Client
	log   clustertest.LockedBuffer
	owner string       // its token
	ahead atomic.Int64 // nanoseconds by which the clocks of a rebuild are set forward
}

func run(t *testing.T, members int, options nodetest.Options, test func(t *testing.T, f *transitFixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &transitFixture{}
		options.Transit = true
		options.Logger = slog.New(slog.NewTextHandler(&f.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
		f.Fixture = clustertest.Start(t, members, options)
		f.at, f.http = f.Members[members-1], f.TransitClient(source)
		f.Create(f.at, "a/ec", hsm.ECDSAP256)
		f.Create(f.at, "a/aes", hsm.AES256)
		f.owner = f.token("owner", "a/", fsm.AllVerbs, 0)
		test(t, f)
	})
}

func newToken() string { return api.ClientTokenPrefix + rand.Text() + rand.Text() }

func (f *transitFixture) fingerprint(token string) dkek.Fingerprint {
	return fsm.TokenFingerprint(f.Leader().Cluster(), token)
}

func (f *transitFixture) propose(body fsm.Body) {
	f.T.Helper()
	clustertest.Must(f.T, f.Leader().ProposeAs(f.T.Context(), f.Operators[0].Public().Fingerprint(), body))
}

// token adds a client. With a life of 0 it never ends.
func (f *transitFixture) token(name, prefix string, verbs fsm.Verbs, life time.Duration) string {
	f.T.Helper()
	token := newToken()
	add := &fsm.ClientAdd{Name: name, Fingerprint: f.fingerprint(token), Role: fsm.RoleUser, Auth: fsm.AuthToken}
	if add.Prefixes, add.Verbs = []string{prefix}, verbs; life != 0 {
		add.Ends = time.Now().Add(life).UnixMilli()
	}
	f.propose(add)
	return token
}

// send sends a request such as "PUT a/sign/ec", and returns the answer with its body.
func (f *transitFixture) send(token, request, body string) (*http.Response, string) {
	f.T.Helper()
	method, path, _ := strings.Cut(request, " ")
	r, err := http.NewRequest(method, f.at.TransitURL()+"/v1/"+path, strings.NewReader(body))
	clustertest.Must(f.T, err)
	r.Header.Set("X-Vault-Token", token)
	answer, err := f.http.Do(r)
	clustertest.Must(f.T, err)
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	clustertest.Must(f.T, err)
	return answer, string(text)
}

// want is send for an answer with this status and these texts.
func (f *transitFixture) want(status int, token, request, body string, texts ...string) string {
	f.T.Helper()
	answer, got := f.send(token, request, body)
	ok := answer.StatusCode == status
	for _, text := range texts {
		ok = ok && strings.Contains(got, text)
	}
	if !ok {
		f.T.Errorf("%s: got %d %.500s, want %d %q", request, answer.StatusCode, got, status, texts)
	}
	return got
}

// withField returns a body with the input, and one field of an answer.
func withField(name, answer string) string {
	return `{"input":"YQ==",` + regexp.MustCompile(`"`+name+`":"[^"]*"`).FindString(answer) + `}`
}
