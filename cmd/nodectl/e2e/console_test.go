package e2e

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// markup would load a picture and run a script if a page took it for markup.
const markup = `<img src=x onerror=alert(1)><b>bold</b>`

// An operator does everything in a real browser, with nodes that are processes.
func TestConsoleInABrowser(t *testing.T) {
	testtier.Programs(t, "chromium", "ip")
	t.Parallel()
	if !proctest.InOwnNetwork(t) {
		return
	}
	p := proctest.StartCluster(t, 3)
	public := p.CreateKey("db/tables")
	p.Nodectl(nil, "cluster", "accept", "--yes")
	c := p.StartConsole()
	b := proctest.StartBrowser(t)
	b.Open(c.Address)
	b.AwaitText("#figures", "Can be replaced")
	b.AwaitText("#figures", "applications can use any node")
	b.Await(`!location.href.includes("secret") && document.cookie === ""`)

	makesAKey(b)
	n := p.Nodes[2]
	n.Stop()
	b.Click("nav a", "Overview")
	b.AwaitText(proctest.NodeCard(n), "unreachable")
	b.AwaitText("#findings .about", n.Name)
	b.CheckScreen("node-down")
	n.Start()
	n.AwaitUnsealed()
	n.LoseDevice()
	proctest.RefillInConsole(b, n, "blank", "db/tables")
	p.AwaitSignature(n, "db/tables", public)

	usesARule(p, b)
	decidesCeremonies(p, b)
	changesAKey(p, b)
	waitsForApproval(p, b)
	hashesAsGo(b)
	showsOrdinaryText(b)
	readsThePages(p, b)

	b.Await("(window.old = true)")
	b.Call("Page.reload", nil, nil) // the tab keeps its access
	b.Await("!window.old")
	b.AwaitText("#backups", "by node")
	for _, address := range b.Requested {
		builtIn := strings.HasPrefix(address, "data:image/svg+xml;") // Chromium's own icon in a field for a date
		if !builtIn && !strings.HasPrefix(address, c.Origin+"/") || strings.HasSuffix(address, "/x") {
			t.Errorf("the page asked for %s", address)
		}
	}
	auditorOnlyReads(p, b)
	approverReadsACertificate(p, b)
	revokesClients(p, b)
	showsARekey(p, b)
	if len(b.PageErrors) > 0 {
		t.Errorf("the browser complains:\n%s", strings.Join(b.PageErrors, "\n"))
	}

	b.Open("about:blank")
	b.Open(c.Address) // as from the browser's history
	b.AwaitText("#trouble", "this address was already used")
}

// showsARekey stops after the first step, and finds that in the overview.
func showsARekey(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	approveRekeyStep(p, api.RekeyDeal)
	opensAs(p, b, "audrey", "auditor")
	b.AwaitText("main", "rekey: rewrap, step 2 of 5")
	b.AwaitText("main", "some keys still use the former DKEK")
	b.CheckScreen("rekey")
}

// makesAKey makes the key web/tls with the keyboard. Its label has markup.
func makesAKey(b *proctest.Browser) {
	b.T.Helper()
	b.Click("nav a", "Keys")
	b.Await(`document.activeElement.matches("#keys-page h1")`)
	b.Press("Tab")
	b.Press("Enter")
	b.AwaitText("#create select", "ecdsa-p256")
	b.Write("db/tables")
	b.Press("Enter")
	b.AwaitText("#create .problem", "a name cannot be reused")
	b.Await(`(document.activeElement.select(), true)`)
	b.Write("web/tls")
	b.Press("Tab")
	b.Press("Tab")
	b.Write("note=" + markup)
	b.CheckScreen("create")
	b.Press("Tab")
	b.Press("Enter")
	b.AwaitText("#key", "note="+markup)
	b.Press("Escape")
	b.AwaitText("#key-list", "note="+markup)
	b.Await(`!document.querySelector("main img, main b, dialog img, dialog b")`)
	b.CheckScreen("keys")
}

// decidesCeremonies approves one ceremony that a program has opened, and denies another one.
func decidesCeremonies(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	b.Click("nav a", "Overview")
	for _, step := range []struct{ button, state string }{{"Deny", "denied"}, {"Approve", api.CeremonyApproved}} {
		var opened api.Ceremony
		request := api.KeyExportRequest{Key: "db/tables", CeremonyTerms: api.CeremonyTerms{Reason: step.button + " " + markup}}
		if _, err := p.Client().Do(p.T.Context(), api.KeyExport, request, &opened); err != nil {
			p.T.Fatal(err)
		}
		review := fmt.Sprintf("#attention button[data-on=%q]", opened.ID)
		b.AwaitText(review, "Review")
		b.Click(review, "Review")
		b.AwaitText("#review .lines", "operator alice alone")
		b.AwaitText("#review-title", request.Reason)
		b.Await(`!document.querySelector("#review :is(.alarm, mark, img, b)")`)
		b.CheckScreen("review")
		b.Click("#review button", step.button)
		if step.button == "Deny" {
			b.Await(`document.activeElement.name === "reason"`)
			b.Write("no ticket " + markup)
			b.CheckScreen("deny")
			b.Press("Enter")
			b.AwaitText("#review-state", "no ticket "+markup)
		}
		p.Eventually("the ceremony is "+step.state, func(ctx context.Context) error {
			var now api.Ceremony
			if _, err := p.Client().Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: opened.ID}, &now); err != nil ||
				now.State != step.state && now.Outcome != step.state {
				return b.WithPage(fmt.Errorf("%s %s, %v", now.State, now.Outcome, err))
			}
			return nil
		})
		b.Await("!" + proctest.Visible("#review button", "Approve"))
		b.Click("#review button", "Close")
	}
	b.Await(`document.activeElement.matches("#attention button")`) // one that updates draw again
	b.CheckFocusKept("#source")
	b.Click("nav a", "Ceremonies")
	b.Select("#ceremony-filter select", "all")
	b.AwaitText("#ceremony-list", "denied")
	b.CheckScreen("ceremonies")
}

// changesAKey finds web/tls, and rotates, disables and deletes it.
func changesAKey(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	b.Click("nav a", "Keys")
	b.AwaitText("#key-list", "db/tables")
	b.Click("#search [name=prefix]", "")
	b.Write("web/")
	b.Await("!" + proctest.Visible("#key-list", "db/tables"))
	p.Nodectl(nil, "key", "csr", "web/tls", "--subject", "CN=web")
	b.Click("#key-list button", "web/tls")
	b.AwaitText("#key-body", "web/tls@1 was last used")
	b.Click("#key-buttons button", "Disable")
	b.AwaitText("#change-uses", "by operator alice")
	b.Click("#change-go", "Disable")
	b.AwaitText("#key table", "disabled")
	b.Click("#key-buttons button", "Rotate")
	b.AwaitText("#change", "the key can be used again")
	b.Click("#change-go", "Rotate")
	b.Click(`#key button[aria-label="Disable web/tls@2"]`, "")
	b.AwaitText("#change", "Programs that use it fail")
	b.Click("#change button", "Cancel")
	b.AwaitText("#key table", "enabled")
	b.CheckScreen("key")
	b.Click("#key-buttons button", "Delete")
	b.AwaitText("#change", "Every version of key web/tls will be permanently destroyed after the waiting period")
	b.AwaitText("#change-uses", "web/tls@1 was last used")
	b.Click("#change [name=typed]", "")
	b.Write("web/tl")
	b.Press("Enter")
	b.AwaitText("#change .problem", "nothing was deleted")
	b.CheckScreen("delete")
	b.Write("s")
	b.Click("#change-go", "Delete")
	b.AwaitText("#key table", api.VersionPending)
	if shown := p.Nodectl(nil, "key", "show", "web/tls"); !strings.Contains(shown, "version 2") || !strings.Contains(shown, markup) {
		p.T.Errorf("nodectl shows another key than the page:\n%s", shown)
	}
	b.Click("#key-buttons button", "Close")
}

// Five nodes make the narrowest cards, and a stopped node has the longest badges.
func TestConsoleLabelsFitWithFiveNodes(t *testing.T) {
	testtier.Slowest(t)
	testtier.Programs(t, "chromium", "ip")
	t.Parallel()
	if !proctest.InOwnNetwork(t) {
		return
	}
	p := proctest.StartCluster(t, 5)
	c := p.StartConsole()
	b := proctest.StartBrowser(t)
	p.Nodes[4].Stop()
	b.Open(c.Address)
	b.AwaitText(proctest.NodeCard(p.Nodes[4]), "unreachable")
	b.CheckScreen("five-nodes") // leaves the screen 1280 pixels wide
	const brokenLabels = `[...document.querySelectorAll("#nodes .title > span:not(.badge), #nodes .pair > .quiet")].filter((e) => {
		const text = document.createRange();
		text.selectNodeContents(e);
		return text.getClientRects().length > 1;
	}).map((e) => e.textContent).join()`
	if labels := b.Text(brokenLabels); labels != "" {
		t.Errorf("these labels break across lines: %s", labels)
	}
}

// A change of a key with a rule is refused in the console, and done when it is repeated after the approval.
func TestConsoleRepeatsAnApprovedChange(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	p.Nodectl(nil, "key", "rule", "set", "k", "--approvals", "1", "--wait")
	p.Nodectl(nil, "key", "create", "k", "--type", "ecdsa-p256")
	p.Nodectl(nil, "key", "disable", "k")
	c := p.StartConsole()
	c.Token = c.Post("enter", nil).Token
	refused := c.Post("key/enable", proctest.Object{"key": "k"})
	id := regexp.MustCompile(`[0-9a-f]{8,}`).FindString(refused.Message + " " + refused.Hint)
	if id == "" {
		t.Fatalf("the answer names no ceremony: %+v", refused)
	}
	p.Nodectl(nil, "approve", id, "--yes")
	if answer := c.Post("key/enable", proctest.Object{"key": "k"}); !strings.Contains(p.Nodectl(nil, "key", "show", "k"), "enabled, on") {
		t.Errorf("the key is not enabled: %+v", answer)
	}
}

// Under dual control a deletion at once leads to its ceremony, and is done when it is repeated after the approval.
func TestConsoleUnderDualControl(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	p.Nodectl(nil, "key", "create", "k", "--type", "ecdsa-p256")
	p.Nodectl(nil, "operator", "policy", "--dual-control", "--wait")
	c := p.StartConsole()
	c.Token = c.Post("enter", nil).Token
	deletion := proctest.Object{"key": "k", "after_seconds": 0, "typed": "k"}
	id := c.Post("key/delete", deletion).Pending.Ceremony
	review := c.Post("ceremony/review", proctest.Object{"id": id})
	if !strings.HasPrefix(review.Sentence, "alice asks to delete key k") || len(review.Unknown) > 0 {
		t.Fatalf("%+v", review)
	}
	c.Post("ceremony/approve", proctest.Object{"id": id, "digest": review.Digest})
	if answer := c.Post("key/delete", deletion); answer.Message != "" {
		t.Errorf("%+v", answer)
	}
}

// The first sentence about a rule names all its approvers, also those who are no operators.
func TestConsoleNamesAllApproversOfARule(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	addClient(p, "rita", "--role", "approver")
	var opened api.Ceremony
	request := api.KeyRuleRequest{Key: "k", Approvals: 1, Approvers: []string{"alice", "rita"}}
	if _, err := p.Client().Do(t.Context(), api.KeyRuleSet, request, &opened); err != nil {
		t.Fatal(err)
	}
	c := p.StartConsole()
	c.Token = c.Post("enter", nil).Token
	review := c.Post("ceremony/review", proctest.Object{"id": opened.ID})
	if !strings.HasSuffix(review.Sentence, "1 of alice, rita") || len(review.Unknown) > 0 {
		t.Errorf("%+v", review)
	}
}
