package api_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func wantSaid(t *testing.T, what string, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("%s: %v, want %q", what, err, text)
	}
}

func signingUser(name string) api.ClientAddRequest {
	return api.ClientAddRequest{Name: name, Role: api.User, Prefixes: []string{""}, Verbs: []api.Verb{api.VerbSign}}
}

func TestAnEndedClientGetsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, app := startApproving(t, 2), nodetest.NewOperator("app")
		m := c.Members[0]
		c.Create(m, "k", hsm.ECDSAP256)
		warns := func(topic api.Topic, want string) {
			t.Helper()
			_, got := clustertest.StatusOn(c.Cluster, m, topic)
			if !strings.Contains(got, want) || want == "" && got != "" {
				t.Errorf("the status warns %q, want %q", got, want)
			}
		}
		forwarded := func() error {
			return clustertest.ForgeUse(t.Context(), c.Members[1].Node, m.ID(), app.Public().Fingerprint(), "k",
				make([]byte, 32))
		}
		add, added := signingUser("app"), api.Client{}
		add.Public, add.ValidForSeconds = app.Public().Public, 60
		c.must(c.alice, api.ClientAdd, add, &added)
		c.must(c.alice, api.ClientSet, api.ClientSetRequest{Client: "dana", EndsAt: added.EndsAt}, nil)
		at, browser := added.EndsAt.Format(time.RFC3339), clustertest.NewBrowser(t, c.Cluster, app.Key)
		warns(api.TopicClientEnd, "")

		virtualtime.Sleep(55 * time.Second)
		warns(api.TopicClientEnd, "client app expires at "+at)
		metrics := clustertest.NewBrowser(t, c.Cluster, c.alice.Key).Get(m, "/metrics")
		if !strings.Contains(string(metrics.Body), "keycustodian_clients_ending 2\n") {
			t.Error("the metrics do not count both clients")
		}
		open := clustertest.Dial(c.Cluster, app, m)
		if self, err := open.WhoAmI(t.Context()); err != nil || !self.EndsAt.Equal(*added.EndsAt) {
			t.Errorf("before its end: %+v, %v", self, err)
		}
		clustertest.Must(t, forwarded())

		virtualtime.Sleep(6 * time.Second)
		if m.View().Time() >= added.EndsAt.UnixMilli() {
			t.Fatal("the log's time has passed the end, so this does not test the clock")
		}
		_, err := open.WhoAmI(t.Context())
		wantSaid(t, "on an open connection", err, "client app expired at "+at)
		wantSaid(t, "a forwarded use", forwarded(), "client app expired at "+at)
		warns(api.TopicClientEnd, "client app expired at "+at)
		warns(api.TopicRule, "key ours cannot be used: it needs the approval of 1 of dana, but too many approvers have expired")
		var rules api.KeyRules
		c.must(c.alice, api.KeyRuleList, api.KeyRuleQuery{Key: "ours"}, &rules)
		if ended := rules.Rules[0].Ended; strings.Join(ended, " ") != "dana" {
			t.Errorf("the rule's ended approvers: %q", ended)
		}
		for _, route := range api.Routes() {
			if route.May(api.User) && !route.May(api.Anyone) {
				got := browser.Send(m, route.Method, route.Path, clustertest.NewRequestID(), nil).APIError()
				wantSaid(t, route.Name, &got, "client app expired at "+at)
			}
		}

		c.must(c.alice, api.ClientSet, api.ClientSetRequest{Client: "dana", Forever: true}, nil)
		c.must(c.alice, api.ClientSet, api.ClientSetRequest{Client: "app", ValidForSeconds: 6}, nil)
		warns(api.TopicClientEnd, "")
		c.must(app, api.WhoAmI, nil, nil)
		c.approve(c.dana, c.request("ours", 1))
		virtualtime.Sleep(8 * time.Second)
		warns(api.TopicClientEnd, "")
	})
}

func TestTokensAndLoginsAtTheAPI(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, key := startApproving(t, 1), nodetest.NewOperator("key")
		token, login, added := signingUser("token"), signingUser("login"), api.Client{}
		token.Auth, token.Fingerprint = api.AuthToken, "kct1.secret"
		if err := c.ask(c.alice, api.ClientAdd, token, nil); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("a token in place of its fingerprint: %v", err)
		}
		token.Fingerprint = key.Public().Fingerprint().String()
		c.must(c.alice, api.ClientAdd, token, nil)
		wantSaid(t, "a key with a token's fingerprint", c.ask(key, api.WhoAmI, nil, nil), "belongs to no client")
		token.Public = key.Public().Public
		wantSaid(t, "a token with a key", c.ask(c.alice, api.ClientAdd, token, nil), "exactly one credential")

		login.Auth, login.Login = api.AuthLogin, &api.LoginBinding{
			Issuer: "i", Audience: "a", Claims: map[string]string{"sub": "s"}, Keys: [][]byte{{1}},
		}
		wantSaid(t, "a malformed key", c.ask(c.alice, api.ClientAdd, login, nil), "key 1 is not")
		login.Login.Keys[0] = key.Public().Public
		c.must(c.alice, api.ClientAdd, login, &added)
		for _, name := range []string{"token", "login"} {
			rule := api.KeyRuleRequest{Key: "k", Approvals: 1, Approvers: []string{name}}
			wantSaid(t, "as an approver", c.ask(c.alice, api.KeyRuleSet, rule, nil), "nor a client with the role approver")
		}

		var named api.Key
		both := []string{token.Fingerprint, added.Fingerprint}
		c.must(c.alice, api.KeyCreate, api.KeyCreateRequest{Name: "k", Type: "ecdsa-p256", Clients: both}, &named)
		if strings.Join(named.TokenClients, "") != both[0] || strings.Join(named.AbsentClients, "") != both[1] {
			t.Errorf("tokens %v, absent %v", named.TokenClients, named.AbsentClients)
		}
		_, warned := clustertest.StatusOn(c.Cluster, c.Members[0], api.TopicKeyClients)
		if !strings.Contains(warned, "is a login") {
			t.Errorf("the status warns %q", warned)
		}
	})
}
