package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// opensARecord reads the fields of an audit record, which stay open when a newer record comes.
func opensARecord(p *proctest.Cluster, b *proctest.Browser) {
	b.AwaitText(".record summary", "to delete key release")
	b.Click(".record summary", "added client shop_pods.v2")
	p.CreateKey("db/logs")
	b.AwaitText(".record summary", "created key db/logs")
	b.AwaitText(".record[open] .lines", markup)
	b.CheckScreen("audit-fields")
}

// revokesClients finds who may use a key, and revokes a user and the only approver of a rule.
func revokesClients(p *proctest.Cluster, b *proctest.Browser) {
	addClient(p, "nightly", "--prefix", "rel", "--verbs", "sign", "--valid-for", "24h")
	p.Nodectl(nil, "key", "rule", "set", "release-ci", "--approvals", "1", "--approvers", "alice", "--wait")
	p.Nodectl(nil, "key", "create", "release-ci", "--type", "ecdsa-p256", "--client", "ci")
	opensAs(p, b, "alice", "operator")
	b.Click("nav a", "Keys")
	b.Click("#key-list button", "release-ci")
	b.AwaitText("#key-users tbody tr:first-child", "ci user, named")
	b.AwaitText("#key-users", "the key is restricted to other clients")
	b.AwaitText("#key-users", "approval by 1 of alice")
	b.Await(`(document.querySelector("#key-users").scrollIntoView(), true)`)
	b.CheckScreen("key-users")
	b.Press("Escape")
	b.Click("nav a", "Clients")
	b.Click(`[aria-label="Revoke nightly"]`, "")
	b.Click("#revoke button", "Cancel")
	for name, warning := range map[string]struct{ before, after string }{
		"ci":   {"nobody can use key release-ci", "nobody can use key release-ci"},
		"rita": {"cannot be used and its rule cannot be changed", "too few approvers remain to use it or change its rule"},
	} {
		button := fmt.Sprintf(`[aria-label="Revoke %s"]`, name)
		b.Click(button, "")
		b.AwaitText("#revoke", warning.before)
		b.CheckScreen("revoke-" + name)
		b.Click("#revoke-go", "")
		b.AwaitText("#client-news", warning.after)
		b.Await("!" + proctest.Visible(button, ""))
		b.CheckScreen("revoked-" + name)
	}
	b.AwaitText("#client-list", "nightly")
}

// showsAPlanOnce finds one request for bob's plan, and one more for each ceremony that only claims to belong to it.
func showsAPlanOnce(p planCluster, b *proctest.Browser, id string) {
	b.AwaitText("#plan-attention", markup)
	b.AwaitText("#plan-attention .link", "add client web")
	b.Await(`document.title.startsWith("(1)") && !document.querySelector("#attention *, #plan-attention img")`)
	b.CheckScreen("plan-waits")
	b.Click("#plan-attention .link", "add client web")
	b.Click("#review button", "Review plan")
	b.AwaitText("#plan .steps", "web/main")
	b.Press("Escape")

	open, err := p.Client().CeremonyList(p.T.Context(), api.CeremonyListQuery{Open: true})
	if err != nil || len(open.Ceremonies) != 1 || !strings.Contains(open.Ceremonies[0].Reason, id[:32]) {
		p.T.Fatal(open, err)
	}
	step := open.Ceremonies[0]
	// Bob's is a second one of the author for that step, so neither counts as the plan's.
	for i, requester := range []string{"alice", "bob"} {
		name := "extra-" + requester
		p.Nodectl(nil, "client", "new", "--out", p.Path(name+".pem"))
		_, _, said := p.Try(nil, "--key", p.Path(requester+".pem"), "client", "add", "--name", name,
			"--public", p.Path(name+".pem.pub"), "--role", "auditor", "--reason", step.Reason, "--no-wait")
		p.T.Log(said)
		b.AwaitText("#attention", name)
		b.Await(fmt.Sprintf(`document.querySelectorAll("#attention .notice").length === %d`, 1+2*i))
		b.CheckScreen("plan-claimed-by-" + requester)
	}
	if open, err = p.Client().CeremonyList(p.T.Context(), api.CeremonyListQuery{Open: true}); err != nil {
		p.T.Fatal(err)
	}
	for _, c := range open.Ceremonies {
		if c.ID != step.ID {
			p.Nodectl(nil, "ceremony", "deny", c.ID)
		}
	}
}

func enterConsole(p *proctest.Cluster, name string) *proctest.Console {
	c := p.StartConsoleAs(name)
	c.Token = c.Post("enter", nil).Token
	return c
}

// askConsole is Post for an answer of any type.
func askConsole[Answer any](c *proctest.Console, name, body string) (answer Answer) {
	c.T.Helper()
	q, err := http.NewRequestWithContext(c.T.Context(), http.MethodPost, c.Origin+"/api/"+name, strings.NewReader(body))
	if err != nil {
		c.T.Fatal(err)
	}
	q.Header = http.Header{"Origin": {c.Origin}, "Authorization": {"Bearer " + c.Token}}
	response, err := http.DefaultClient.Do(q)
	if err != nil {
		c.T.Fatal(err)
	}
	defer response.Body.Close()
	if err := json.NewDecoder(response.Body).Decode(&answer); err != nil || response.StatusCode != http.StatusOK {
		c.T.Fatal(name, response.Status, err)
	}
	return answer
}

func TestConsoleAgreesOnWhoMayUseAKey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	addClient(p, "expired", "--prefix", "db/", "--verbs", "sign,list", "--valid-for", "1s")
	addClient(p, "named", "--prefix", "db/", "--verbs", "sign,list")
	addClient(p, "unnamed", "--prefix", "d", "--verbs", "sign,list")
	addClient(p, "elsewhere", "--prefix", "dB/", "--verbs", "sign,list")
	addClient(p, "reader", "--prefix", "db/", "--verbs", "decrypt,list")
	addClient(p, "audrey", "--role", "auditor")
	p.CreateKey("db/open")
	p.Nodectl(nil, "key", "create", "db/named", "--type", "ecdsa-p256", "--client", "named", "--client", "elsewhere", "--client", "reader")
	c, input := enterConsole(p, "audrey"), writeInput(p, "input", []byte("text"))
	signs := func(name, key string) bool {
		code, _, _ := p.Try(nil, "--key", p.Path(name+".pem"), "key", "sign", key, "--in", input, "-o", "json")
		return code == 0
	}
	p.Eventually("a client expires", func(context.Context) error {
		if signs("expired", "db/open") {
			return errors.New("it still signs")
		}
		return nil
	})
	type user struct {
		Name  string
		Verbs []api.Verb
	}
	for _, key := range []string{"db/open", "db/named"} {
		users := askConsole[struct{ Users []user }](c, "key/users", fmt.Sprintf(`{"key":%q}`, key)).Users
		for _, name := range []string{"alice", "expired", "named", "unnamed", "elsewhere", "reader", "audrey"} {
			shown := slices.ContainsFunc(users, func(u user) bool { return u.Name == name && slices.Contains(u.Verbs, "sign") })
			if shown != signs(name, key) {
				t.Errorf("may %s sign with %s? The console says %t, and the node disagrees", name, key, shown)
			}
		}
	}
}

func TestConsoleRevokesOnlyForOperators(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	addClient(p, "app", "--prefix", "db/", "--verbs", "sign,manage")
	addClient(p, "rita", "--role", "approver")
	withDualControl(p)
	c := enterConsole(p, "alice")
	clients := askConsole[[]api.Client](c, "clients", "{}")
	for _, other := range clients {
		if enterConsole(p, other.Name).Post("client/revoke", proctest.Object{"fingerprint": clients[0].Fingerprint}).Message == "" {
			t.Fatalf("%s has revoked a client", other.Name)
		}
	}
	if c.Post("client/revoke", proctest.Object{"name": "app"}).Message == "" {
		t.Error("a client was revoked without its fingerprint")
	}
	for _, client := range clients {
		request := fmt.Sprintf(`{"fingerprint":%q}`, client.Fingerprint)
		if said := fmt.Sprint(askConsole[any](c, "client/revocation", request)); !strings.Contains(said, "dual control") {
			t.Errorf("the warnings are %s", said)
		}
		askConsole[any](c, "client/revoke", request)
	}
	if left := askConsole[[]api.Client](c, "clients", "{}"); len(left) > 0 {
		t.Errorf("%+v are left", left)
	}
}
