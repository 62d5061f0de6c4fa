package api_test

import (
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// addSharedLogin adds the login ci, which admits any subject of one owner, and the key transit/k with a rule.
func (f *loginFixture) addSharedLogin() {
	f.T.Helper()
	ci := f.role("ci", "")
	ci.Login.Claims = map[string]string{"repository_owner": "acme"}
	ci.Fingerprint, ci.Verbs = ci.Login.Fingerprint(), fsm.AllVerbs
	f.commit(ci)
	rule, err := clustertest.OpenKeyRule(f.T.Context(), f.Leader().Node, "transit/k", 1, nil, node.CeremonyOptions{})
	clustertest.Must(f.T, err)
	f.Approve(rule.ID, 1)
	f.Create(f.Leader(), "transit/k", hsm.ECDSAP256)
	virtualtime.Sleep(5 * time.Second) // all members pin the rule
}

// sessionOf logs in as ci. The JWT has no claim sub if the subject is empty.
func (f *loginFixture) sessionOf(sub string) string {
	f.T.Helper()
	claims := testissuer.ClaimsOf(sub)
	claims["repository_owner"] = "acme"
	if sub == "" {
		delete(claims, "sub")
	}
	return f.login(f.Leader(), "ci", f.issuer.Sign(claims)).want(200, "kcs1.").Auth.Token
}

// ceremony returns the ID of the ceremony whose approval a refused request needs.
func (a answer) ceremony() (id fsm.CeremonyID) {
	a.t.Helper()
	a.want(403, "ceremony")
	_, err := hex.Decode(id[:], regexp.MustCompile(`[0-9a-f]{32}`).Find([]byte(a.body)))
	clustertest.Must(a.t, err)
	return id
}

func (f *loginFixture) signText(m *nodetest.Member, session, text string) answer {
	f.T.Helper()
	body := fmt.Sprintf(`{"input":%q}`, base64.StdEncoding.EncodeToString([]byte(text)))
	return f.ask(m, "POST", "transit/sign/k", session, body)
}

// wantSeparate checks that the second session can neither join the first one's request nor use its approval.
func (f *loginFixture) wantSeparate(text, first, second string) {
	f.T.Helper()
	leader, follower := f.Leader(), f.Follower()
	id := f.signText(leader, first, text).ceremony()
	if f.signText(follower, second, text).ceremony() == id {
		f.T.Fatalf("%s: both workloads share one request", text)
	}
	f.Approve(id, 1)
	f.signText(follower, second, text).ceremony()
	f.signText(follower, first, text).want(200, "vault:v1:")
	f.signText(leader, second, text).ceremony() // it cannot repeat the recorded operation either
}

// similarSubjects are pairs of subjects of different workloads.
var similarSubjects = map[string][2]string{
	"another repository": {"repo:acme/app:ref:refs/heads/main", "repo:acme/toy:pull_request"},
	"truncated":          {strings.Repeat("s", 256) + "1", strings.Repeat("s", 256) + "2"},
	"truncated early":    {strings.Repeat("s", 253), strings.Repeat("s", 253) + "\U0001F511"},
	"sanitised":          {"a b", "a\nb"},
}

func TestOnlyTheRequestingWorkloadGetsAnApproval(t *testing.T) {
	inCluster(t, 3, func(t *testing.T, f *loginFixture) {
		f.addSharedLogin()
		for name, pair := range similarSubjects {
			f.wantSeparate(name, f.sessionOf(pair[0]), f.sessionOf(pair[1]))
			f.signText(f.Leader(), f.sessionOf(pair[0]), name).want(200, "vault:v1:") // after another login
		}
		// The virtual clock gives both logins the same time.
		f.wantSeparate("no subject", f.sessionOf(""), f.sessionOf(""))
		f.wantSeparate("not decodable", f.sessionOf("a\uFFFD"), f.sessionOf("a\uFFFD"))
	})
}

func TestOnlyTheRequestingWorkloadCanDelete(t *testing.T) {
	inCluster(t, 3, func(t *testing.T, f *loginFixture) {
		f.addSharedLogin()
		m, app, toy := f.Follower(), f.sessionOf("repo:acme/app"), f.sessionOf("repo:acme/toy")
		rotate := func(session string) answer { return f.ask(m, "POST", "transit/keys/k/rotate", session, "") }
		f.Approve(rotate(toy).ceremony(), 1)
		rotate(app).ceremony()
		rotate(toy).want(200, "")
		f.ask(m, "POST", "transit/keys/k/config", app, `{"deletion_allowed":true}`).want(200, "")
		f.Approve(f.ask(m, "DELETE", "transit/keys/k", app, "").ceremony(), 1)
		f.ask(m, "DELETE", "transit/keys/k", toy, "").ceremony()
		f.ask(m, "DELETE", "transit/keys/k", app, "").want(200, "can no longer be used")

		actors := map[string]string{}
		for r := range m.View().Audit(0) {
			actors[r.Action] = subject.Value(r.Detail, "actor_subject")
		}
		if actors["key rotate"] != "repo:acme/toy" || actors["key delete"] != "repo:acme/app" {
			t.Errorf("subjects in the records: %v", actors)
		}
	})
}

// Command version 12 cannot bind an approval to a workload.
func TestALoginObtainsNoApprovalUntilItCanBeBoundToTheWorkload(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &loginFixture{issuer: testissuer.New("ES256")}
		f.Fixture = clustertest.Start(t, 3, nodetest.Options{Transit: true, Configure: func(m *nodetest.Member) {
			m.Config.Memory.ReadUpTo(12)
		}})
		f.web = f.TransitClient("127.0.3.1")
		f.addSharedLogin()
		app, toy := f.sessionOf("repo:acme/app"), f.sessionOf("repo:acme/toy")
		f.signText(f.Leader(), app, "text").want(400, "cluster")
		for c := range f.Leader().View().OpenCeremonies() {
			t.Errorf("ceremony %v would be valid for every workload", c.ID)
		}

		// The login can still use a key without a rule, and disable a version.
		f.Create(f.Leader(), "transit/plain", hsm.ECDSAP256)
		f.ask(f.Leader(), "POST", "transit/sign/plain", app, `{"input":"dGV4dA=="}`).want(200, "vault:v1:")
		clustertest.Call(f.Cluster, f.Leader(), api.KeyRotate, api.KeyRequest{Key: "transit/plain"}, nil)
		f.ask(f.Leader(), "POST", "transit/keys/plain/config", app, `{"min_decryption_version":2}`).want(200, "")

		for _, m := range f.Members {
			clustertest.Must(t, clustertest.SetMaxVersion(t.Context(), m.Node, fsm.CommandVersion))
		}
		f.Eventually("the version is raised", func() bool {
			return f.Leader().View().CommandVersion() >= fsm.MinLiveVersion
		})
		f.wantSeparate("text", app, toy)
	})
}

func TestAJWTWithoutAnIssuerGetsAdvice(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		f.commit(f.role("web", ""))
		claims := testissuer.ClaimsOf("web")
		delete(claims, "iss")
		f.login(f.Leader(), "web", f.issuer.Sign(claims)).want(403, "set jwt_issuer")
	})
}
