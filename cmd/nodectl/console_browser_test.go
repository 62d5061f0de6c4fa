package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// markup would load a picture and run a script if a page took it for markup.
const markup = `<img src=x onerror=alert(1)><b>bold</b>`

// An operator does everything in a real browser, with nodes that are processes.
func TestConsoleInABrowser(t *testing.T) {
	t.Parallel()
	p := startProcesses(t, 3)
	public := p.made("db/tables")
	c := p.startConsole()
	b := startBrowser(t)
	b.open(c.address)
	b.sees("#figures", "Works now")
	b.await(`!location.href.includes("secret") && document.cookie === ""`)

	makesAKey(b)
	n := p.nodes[2]
	n.stop()
	b.click("nav a", "Overview")
	b.sees(cardOf(n), "out of reach")
	b.sees("#findings .about", n.name)
	b.inspect("node-down")
	n.start()
	n.awaitUnsealed()
	n.loseDevice()
	refillByClicks(b, n, "blank", "db/tables")
	p.signs(n, "db/tables", public)

	p.decidesCeremonies(b)
	p.changesAKey(b)
	p.usesARule(b)

	b.await("(window.old = true)")
	b.call("Page.reload", nil, nil) // the tab keeps its access
	b.await("!window.old")
	b.sees("#key-list", "release")
	for _, address := range b.requested {
		if !strings.HasPrefix(address, c.origin+"/") || strings.HasSuffix(address, "/x") {
			t.Errorf("the page asked for %s", address)
		}
	}
	if len(b.complaints) > 0 {
		t.Errorf("the browser complains:\n%s", strings.Join(b.complaints, "\n"))
	}

	b.open("about:blank")
	b.open(c.address) // as from the browser's history
	b.sees("#trouble", "this address was used already")
}

func cardOf(n *process) string { return fmt.Sprintf("#nodes [data-node=%q]", n.name) }

// refillByClicks fills the new device of a node, which shows a state, and follows the restore until
// a key is back.
func refillByClicks(b *browser, n *process, state, key string) {
	b.t.Helper()
	b.sees(cardOf(n), state)
	b.sees("#findings", "nodectl device replace --node "+n.name)
	b.inspect("blank-device")
	b.click(cardOf(n)+" button", "Fill device")
	b.await(`document.activeElement.name === "reason"`)
	b.write("the card ")
	b.outlastsAnUpdate("#source")
	b.write("broke")
	b.await(`document.activeElement.value === "the card broke"`)
	if state != "blank" {
		b.sees("#fill-what", "erases")
	}
	b.inspect("fill")
	b.click("#fill button", "Open and approve")
	b.sees("#restore-state", "success")
	b.await(visible("#restore tr", key+"@1") + `?.innerText.includes("in the device")`)
	b.await(`document.querySelector("#restore progress").position === 1`)
	b.inspect("restore")
	b.click("#restore button", "Close")
	b.sees(cardOf(n), "ready")
	b.await("!" + visible("#findings", "nodectl device replace --node "+n.name))
}

// outlastsAnUpdate waits until the text of an element changes, and checks that the focus has stayed.
func (b *browser) outlastsAnUpdate(selector string) {
	b.t.Helper()
	text := fmt.Sprintf("document.querySelector(%q).textContent", selector)
	b.await("(window.before = [document.activeElement, " + text + "])")
	b.await("before[1] !== " + text)
	var stayed bool
	if err := b.eval(&stayed, "before[0] === document.activeElement && before[0] !== document.body"); err != nil || !stayed {
		b.t.Errorf("an update has taken the focus: %v", err)
	}
}

// makesAKey makes the key web/tls with the keyboard. Its label has markup.
func makesAKey(b *browser) {
	b.t.Helper()
	b.click("nav a", "Keys")
	b.await(`document.activeElement.matches("#keys-page h1")`)
	b.press("Tab")
	b.press("Enter")
	b.sees("#create select", "ecdsa-p256")
	b.write("db/tables")
	b.press("Enter")
	b.sees("#create .problem", "Hint: ") // the name is taken
	b.await(`(document.activeElement.select(), true)`)
	b.write("web/tls")
	b.press("Tab")
	b.press("Tab")
	b.write("note=" + markup)
	b.inspect("create")
	b.press("Tab")
	b.press("Enter")
	b.sees("#key", "note="+markup)
	b.press("Escape")
	b.sees("#key-list", "note="+markup)
	b.await(`!document.querySelector("main img, main b, dialog img, dialog b")`)
	b.inspect("keys")
}

// decidesCeremonies approves one ceremony that a program has opened, and denies another one.
func (p *processes) decidesCeremonies(b *browser) {
	p.t.Helper()
	for _, step := range []struct{ button, state string }{{"Deny", "denied"}, {"Approve", api.CeremonyApproved}} {
		var opened api.Ceremony
		request := api.KeyExportRequest{Key: "db/tables", CeremonyTerms: api.CeremonyTerms{Reason: step.button + " " + markup}}
		if _, err := p.client().Do(p.t.Context(), api.KeyExport, request, &opened); err != nil {
			p.t.Fatal(err)
		}
		review := fmt.Sprintf("#attention button[data-on=%q]", opened.ID)
		b.sees(review, "Review")
		b.click(review, "Review")
		b.sees("#review .lines", "operator alice alone")
		b.sees("#review .lines", request.Reason)
		b.await(`!document.querySelector("#review :is(.alarm, mark, img, b)")`)
		b.inspect("review")
		b.click("#review button", step.button)
		p.eventually("the ceremony is "+step.state, func(ctx context.Context) error {
			var now api.Ceremony
			if _, err := p.client().Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: opened.ID}, &now); err != nil || now.State != step.state && now.Outcome != step.state {
				return b.withPage(fmt.Errorf("%s %s, %v", now.State, now.Outcome, err))
			}
			return nil
		})
		b.await("!" + visible("#review button", "Approve"))
		b.click("#review button", "Close")
	}
	b.await(`document.activeElement.matches("#attention button")`) // one that updates draw again
	b.outlastsAnUpdate("#source")
	b.click("nav a", "Ceremonies")
	b.sees("#ceremony-list", "denied")
	b.inspect("ceremonies")
}

// changesAKey finds web/tls, and rotates, disables and deletes it.
func (p *processes) changesAKey(b *browser) {
	p.t.Helper()
	b.click("nav a", "Keys")
	b.sees("#key-list", "db/tables")
	b.click("#search [name=prefix]", "")
	b.write("web/")
	b.await("!" + visible("#key-list", "db/tables"))
	b.click("#key-list button", "web/tls")
	b.click("#key-buttons button", "Rotate")
	b.click("#change-go", "Rotate")
	b.click(`#key button[aria-label="Disable web/tls@1"]`, "")
	b.sees("#change", "Programs that use it fail")
	b.click("#change-go", "Disable")
	b.sees("#key table", "disabled")
	b.sees("#key table", "enabled")
	b.inspect("key")
	b.click("#key-buttons button", "Delete")
	b.sees("#change", "Every version of key web/tls is destroyed for ever after the wait")
	b.click("#change [name=typed]", "")
	b.write("web/tl")
	b.press("Enter")
	b.sees("#change .problem", "nothing was deleted")
	b.inspect("delete")
	b.write("s")
	b.click("#change-go", "Delete")
	b.sees("#key table", api.VersionPending)
	if shown := p.nodectl(nil, "key", "show", "web/tls"); !strings.Contains(shown, "version 2") || !strings.Contains(shown, markup) {
		p.t.Errorf("nodectl shows another key than the page:\n%s", shown)
	}
	b.click("#key-buttons button", "Close")
}

// usesARule approves a signature with a key that has a rule, and begins to delete the key.
func (p *processes) usesARule(b *browser) {
	p.t.Helper()
	p.eventually("the cluster takes a rule", func(context.Context) error {
		if code, _, said := p.try(nil, "key", "rule", "set", "release", "--approvals", "1", "--approvers", "alice", "--wait"); code != 0 {
			return errors.New(said)
		}
		return nil
	})
	p.nodectl(nil, "key", "create", "release", "--type", "ecdsa-p256")
	input := []byte("version 1.4")
	if err := os.WriteFile(p.path("release.tar"), input, 0o600); err != nil {
		p.t.Fatal(err)
	}
	sign := []string{"key", "sign", "release", "--in", p.path("release.tar"), "--out", p.path("release.sig")}
	p.failing(1, sign...)
	b.click("nav a", "Ceremonies")
	b.click(`#ceremony-list button[aria-label^="Review key-use"]`, "")
	b.sees("#review .lines", fmt.Sprintf("%x", sha256.Sum256(input)))
	b.sees("#review .notice", "--file FILE")
	b.await(`!document.querySelector("#review :is(.alarm, mark)")`)
	b.inspect("key-use")
	b.click("#review button", "Approve")
	b.sees("#review-state", "You have approved it")
	b.click("#review button", "Close")
	p.nodectl(nil, append(sign, "--wait")...)

	b.click("nav a", "Keys")
	b.click("#search [name=prefix]", "")
	b.await(`(document.activeElement.select(), true)`)
	b.write("rel")
	b.click("#key-list button", "release")
	b.sees("#key .lines", "1 of alice")
	b.click("#key-buttons button", "Delete")
	b.sees("#change", "for ever")
	b.click("#change [name=typed]", "")
	b.write("release")
	b.press("Enter")
	b.sees("#change .problem", "approval")
	b.inspect("delete-waits")
}
