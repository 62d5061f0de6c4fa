package e2e

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// markup would load a picture and run a script if a page took it for markup.
const markup = `<img src=x onerror=alert(1)><b>bold</b>`

// An operator does everything in a real browser, with nodes that are processes.
func TestConsoleInABrowser(t *testing.T) {
	testtier.Programs(t, "chromium")
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	public := p.CreateKey("db/tables")
	c := p.StartConsole()
	b := proctest.StartBrowser(t)
	b.Open(c.Address)
	b.Sees("#figures", "Works now")
	b.Await(`!location.href.includes("secret") && document.cookie === ""`)

	makesAKey(b)
	n := p.Nodes[2]
	n.Stop()
	b.Click("nav a", "Overview")
	b.Sees(proctest.CardOf(n), "out of reach")
	b.Sees("#findings .about", n.Name)
	b.Inspect("node-down")
	n.Start()
	n.AwaitUnsealed()
	n.LoseDevice()
	proctest.RefillByClicks(b, n, "blank", "db/tables")
	p.AwaitSignature(n, "db/tables", public)

	decidesCeremonies(p, b)
	changesAKey(p, b)
	usesARule(p, b)

	b.Await("(window.old = true)")
	b.Call("Page.reload", nil, nil) // the tab keeps its access
	b.Await("!window.old")
	b.Sees("#key-list", "release")
	for _, address := range b.Requested {
		if !strings.HasPrefix(address, c.Origin+"/") || strings.HasSuffix(address, "/x") {
			t.Errorf("the page asked for %s", address)
		}
	}
	if len(b.Complaints) > 0 {
		t.Errorf("the browser complains:\n%s", strings.Join(b.Complaints, "\n"))
	}

	b.Open("about:blank")
	b.Open(c.Address) // as from the browser's history
	b.Sees("#trouble", "this address was used already")
}

// makesAKey makes the key web/tls with the keyboard. Its label has markup.
func makesAKey(b *proctest.Browser) {
	b.T.Helper()
	b.Click("nav a", "Keys")
	b.Await(`document.activeElement.matches("#keys-page h1")`)
	b.Press("Tab")
	b.Press("Enter")
	b.Sees("#create select", "ecdsa-p256")
	b.Write("db/tables")
	b.Press("Enter")
	b.Sees("#create .problem", "Hint: ") // the name is taken
	b.Await(`(document.activeElement.select(), true)`)
	b.Write("web/tls")
	b.Press("Tab")
	b.Press("Tab")
	b.Write("note=" + markup)
	b.Inspect("create")
	b.Press("Tab")
	b.Press("Enter")
	b.Sees("#key", "note="+markup)
	b.Press("Escape")
	b.Sees("#key-list", "note="+markup)
	b.Await(`!document.querySelector("main img, main b, dialog img, dialog b")`)
	b.Inspect("keys")
}

// decidesCeremonies approves one ceremony that a program has opened, and denies another one.
func decidesCeremonies(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	for _, step := range []struct{ button, state string }{{"Deny", "denied"}, {"Approve", api.CeremonyApproved}} {
		var opened api.Ceremony
		request := api.KeyExportRequest{Key: "db/tables", CeremonyTerms: api.CeremonyTerms{Reason: step.button + " " + markup}}
		if _, err := p.Client().Do(p.T.Context(), api.KeyExport, request, &opened); err != nil {
			p.T.Fatal(err)
		}
		review := fmt.Sprintf("#attention button[data-on=%q]", opened.ID)
		b.Sees(review, "Review")
		b.Click(review, "Review")
		b.Sees("#review .lines", "operator alice alone")
		b.Sees("#review .lines", request.Reason)
		b.Await(`!document.querySelector("#review :is(.alarm, mark, img, b)")`)
		b.Inspect("review")
		b.Click("#review button", step.button)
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
	b.OutlastsAnUpdate("#source")
	b.Click("nav a", "Ceremonies")
	b.Sees("#ceremony-list", "denied")
	b.Inspect("ceremonies")
}

// changesAKey finds web/tls, and rotates, disables and deletes it.
func changesAKey(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	b.Click("nav a", "Keys")
	b.Sees("#key-list", "db/tables")
	b.Click("#search [name=prefix]", "")
	b.Write("web/")
	b.Await("!" + proctest.Visible("#key-list", "db/tables"))
	b.Click("#key-list button", "web/tls")
	b.Click("#key-buttons button", "Rotate")
	b.Click("#change-go", "Rotate")
	b.Click(`#key button[aria-label="Disable web/tls@1"]`, "")
	b.Sees("#change", "Programs that use it fail")
	b.Click("#change-go", "Disable")
	b.Sees("#key table", "disabled")
	b.Sees("#key table", "enabled")
	b.Inspect("key")
	b.Click("#key-buttons button", "Delete")
	b.Sees("#change", "Every version of key web/tls is destroyed for ever after the wait")
	b.Click("#change [name=typed]", "")
	b.Write("web/tl")
	b.Press("Enter")
	b.Sees("#change .problem", "nothing was deleted")
	b.Inspect("delete")
	b.Write("s")
	b.Click("#change-go", "Delete")
	b.Sees("#key table", api.VersionPending)
	if shown := p.Nodectl(nil, "key", "show", "web/tls"); !strings.Contains(shown, "version 2") || !strings.Contains(shown, markup) {
		p.T.Errorf("nodectl shows another key than the page:\n%s", shown)
	}
	b.Click("#key-buttons button", "Close")
}

// usesARule approves a signature with a key that has a rule, and begins to delete the key.
func usesARule(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	p.Eventually("the cluster takes a rule", func(context.Context) error {
		if code, _, said := p.Try(nil, "key", "rule", "set", "release", "--approvals", "1", "--approvers", "alice", "--wait"); code != 0 {
			return errors.New(said)
		}
		return nil
	})
	p.Nodectl(nil, "key", "create", "release", "--type", "ecdsa-p256")
	input := []byte("version 1.4")
	if err := os.WriteFile(p.Path("release.tar"), input, 0o600); err != nil {
		p.T.Fatal(err)
	}
	sign := []string{"key", "sign", "release", "--in", p.Path("release.tar"), "--out", p.Path("release.sig")}
	p.MustFail(1, sign...)
	b.Click("nav a", "Ceremonies")
	b.Click(`#ceremony-list button[aria-label^="Review key-use"]`, "")
	b.Sees("#review .lines", fmt.Sprintf("%x", sha256.Sum256(input)))
	b.Sees("#review .notice", "--file FILE")
	b.Await(`!document.querySelector("#review :is(.alarm, mark)")`)
	b.Inspect("key-use")
	b.Click("#review button", "Approve")
	b.Sees("#review-state", "You have approved it")
	b.Click("#review button", "Close")
	p.Nodectl(nil, append(sign, "--wait")...)

	b.Click("nav a", "Keys")
	b.Click("#search [name=prefix]", "")
	b.Await(`(document.activeElement.select(), true)`)
	b.Write("rel")
	b.Click("#key-list button", "release")
	b.Sees("#key .lines", "1 of alice")
	b.Click("#key-buttons button", "Delete")
	b.Sees("#change", "for ever")
	b.Click("#change [name=typed]", "")
	b.Write("release")
	b.Press("Enter")
	b.Sees("#change .problem", "approval")
	b.Inspect("delete-waits")
}
