package e2e

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestConsoleMarksAChangeAndNamesItsApprovers(t *testing.T) {
	testtier.Programs(t, "chromium", "ip")
	t.Parallel()
	if !proctest.InOwnNetwork(t) {
		return
	}
	p := proctest.StartCluster(t, 1)
	addClient(p, "web", "--prefix", "db/", "--prefix", "web/", "--verbs", "sign,list")
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--wait")
	p.Nodectl(nil, "operator", "policy", "--approvals", "2", "--dual-control", "--wait")
	change := []string{"client", "set", "web", "--prefix", "web/", "--prefix", "release/", "--verbs", "sign,decrypt"}
	if code, _, output := p.Try(nil, append(change, "--no-wait")...); !strings.Contains(output, "nothing has changed yet") {
		t.Fatalf("exit %d, want a request for approval: %s", code, output)
	}

	// The page shows that it is loading for as long as its requests get no response.
	b := proctest.StartBrowser(t)
	b.Call("Page.enable", nil, nil)
	b.Call("Page.addScriptToEvaluateOnNewDocument", proctest.Object{"source": `{
		const send = fetch, released = new Promise((resolve) => (window.release = resolve));
		window.fetch = (...args) => released.then(() => send(...args));
	}`}, nil)
	b.Open(p.StartConsoleAs("bob").Address)
	b.AwaitText("main", "Loading…")
	b.CheckScreen("loading")
	b.Await("(release(), true)")
	b.AwaitText("#attention", "alice")
	b.Await("!" + proctest.Visible("main", "Loading…"))

	b.Click("#attention button", "Review")
	b.AwaitText("#review .added", "release/")
	b.AwaitText("#review .added", "decrypt")
	b.AwaitText("#review .removed", "db/")
	b.AwaitText("#review .removed dt", "removed")
	b.CheckScreen("marked-changes")
	b.Click("#review button", "Approve")
	b.AwaitText("#review-state", "You have approved it")
	b.Click("#review button", "Close")
	p.Nodectl(nil, append(change, "--wait")...)

	// The filter excludes the record that names the approvers.
	b.Click("nav a", "Audit")
	b.Click("#audit-filter [name=kind]", "")
	b.Write("client.set")
	b.Await(`document.querySelectorAll(".record").length === 1`)
	b.AwaitText(".record summary", "changed the permissions of client web, approved by")
	b.AwaitText(".record summary", "bob")
	b.CheckScreen("approvers")
}
