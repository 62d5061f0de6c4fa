package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// consoleAtFake is a console whose cluster is a member that can lie.
type consoleAtFake struct {
	*proctest.Console
	p *proctest.Cluster
	f *fake
}

func atFake(t *testing.T) (*proctest.Cluster, *fake) {
	t.Helper()
	p := &proctest.Cluster{T: t, Dir: t.TempDir()}
	f, err := newFake(p.Path("s"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(f.close)
	p.Nodectl(nil, "person", "new", "alice", "--dir", p.Dir, "--no-passphrase")
	p.Init(&proctest.Node{APIAddress: "unix:" + f.path})
	p.LoadKey()
	p.Nodes = []*proctest.Node{{Addr: f.address()}}
	return p, f
}

func startConsoleAtFake(t *testing.T) consoleAtFake {
	t.Helper()
	p, f := atFake(t)
	c := p.StartConsole()
	c.Token = c.Post("enter", nil).Token
	return consoleAtFake{c, p, f}
}

// opened opens a ceremony while the member tells a lie, and signs nothing.
func (c consoleAtFake) opened(lie, route string, request any) (opened api.Ceremony) {
	c.T.Helper()
	c.lie(lie)
	if _, err := c.p.Client().Do(c.T.Context(), route, request, &opened); err != nil {
		c.T.Fatal(err)
	}
	return opened
}

func (c consoleAtFake) lie(lie string) { c.f.set(func(f *fake) { f.lie = lie }) }

// refuses checks that a request fails with these words, and that nothing was ever approved.
func (c consoleAtFake) refuses(words, name string, request proctest.Object) {
	c.T.Helper()
	if answer := c.Post(name, request); !strings.Contains(answer.Message, words) {
		c.T.Errorf("%s: want %q, got %+v", name, words, answer)
	}
	c.f.set(func(f *fake) {
		if f.signed > 0 {
			c.T.Fatalf("%s: an approval was signed", name)
		}
	})
}

var anHour = api.CeremonyTerms{Reason: "two  blanks\tand a tab", ExpiresSeconds: 3600}

func TestConsoleSignsOnlyWhatItShowed(t *testing.T) {
	c := startConsoleAtFake(t)
	opened := c.opened("swap", api.KeyExport, api.KeyExportRequest{Key: "k", CeremonyTerms: anHour})
	c.lie("")
	review := c.Post("ceremony/review", proctest.Object{"id": opened.ID})
	if review.Digest != fmt.Sprintf("%x", sha256.Sum256(opened.Open)) || review.Refusal != nil || len(review.Unknown) > 0 {
		t.Fatalf("%+v", review)
	}
	var shown []string
	for _, l := range review.Lines {
		shown = append(shown, strings.Fields(l.Label+" "+l.Text)...)
	}
	// A pipe retains this released label, whereas the console displays that of the terminal.
	printed := c.p.Nodectl(nil, "ceremony", "show", opened.ID)
	if !slices.Equal(shown, strings.Fields(printed)) {
		t.Errorf("the console shows %q, and nodectl\n%s", shown, printed)
	}

	decision := proctest.Object{"id": opened.ID, "digest": review.Digest}
	c.refuses("differs from the one you reviewed", "ceremony/approve", proctest.Object{"id": opened.ID})
	c.lie("swap") // the same ceremony, for another wrapped key
	c.refuses("differs from the one you reviewed", "ceremony/approve", decision)
	c.refuses("differs from the one you reviewed", "ceremony/deny", decision)
	c.lie("")
	if answer := c.Post("ceremony/approve", decision); answer.Message != "" {
		t.Fatalf("%+v", answer)
	}
	c.f.set(func(f *fake) {
		if f.signed != 1 {
			t.Errorf("%d approvals", f.signed)
		}
	})
}

func TestConsoleChecksTheOpen(t *testing.T) {
	c := startConsoleAtFake(t)
	for lie, words := range map[string]string{
		"cluster": "not yours", "set": "the one that you trust", "late": "the ceremony expired", "target": "in your cluster file",
	} {
		opened := c.opened(lie, api.DeviceReplace, api.ReplaceRequest{Node: c.f.id.String(), CeremonyTerms: anHour})
		review := c.Post("ceremony/review", proctest.Object{"id": opened.ID})
		if review.Refusal == nil || !strings.Contains(review.Refusal.Message, words) || review.Refusal.Hint == "" {
			t.Errorf("%s: %+v", lie, review)
		}
		c.refuses(words, "ceremony/approve", proctest.Object{"id": opened.ID, "digest": review.Digest})
	}
}

func TestConsoleChecksItsOwnCeremony(t *testing.T) {
	c := startConsoleAtFake(t)
	for lie, words := range map[string]string{"successor": "an additional reshare", "reason": "has the reason", "expiry": "would expire"} {
		c.lie(lie)
		c.refuses(words, "device/replace", proctest.Object{"node": "node-1", "reason": "broke"})
	}
	c.lie("")
	c.refuses("a reason is required", "device/replace", proctest.Object{"node": "node-1", "reason": " "})
	c.refuses("no member is called", "device/replace", proctest.Object{"node": "node", "reason": "broke"})
	c.f.set(func(f *fake) { f.two, f.changes = true, f.changes+1 })
	c.refuses("have not accepted node", "device/replace", proctest.Object{"node": "node-2", "reason": "broke"})
	c.Console = c.p.StartConsole() // the cluster file has node-2 by now
	c.Token = c.Post("enter", nil).Token
	c.refuses("have not accepted node", "device/replace", proctest.Object{"node": "node-2", "reason": "broke"})
	c.p.Nodectl(nil, "cluster", "accept", "--yes")
	if answer := c.Post("device/replace", proctest.Object{"node": "node-2", "reason": "broke"}); strings.Contains(answer.Message, "have not accepted") {
		t.Errorf("after cluster accept: %+v", answer)
	}
}

func TestConsoleMarksUnknownKeys(t *testing.T) {
	c := startConsoleAtFake(t)
	for label, opened := range map[string]api.Ceremony{
		"who fetches it": c.opened("to", api.KeyExport, api.KeyExportRequest{Key: "k", CeremonyTerms: anHour}),
		"shares go to":   c.opened("target", api.DeviceReplace, api.ReplaceRequest{Node: c.f.id.String(), CeremonyTerms: anHour}),
	} {
		review := c.Post("ceremony/review", proctest.Object{"id": opened.ID})
		var marked []string
		for _, l := range review.Lines {
			if l.Alarm {
				marked = append(marked, l.Label)
			}
		}
		if len(review.Unknown) != 1 || !slices.Equal(marked, []string{label}) {
			t.Errorf("%s: %+v", label, review)
		}
	}
}

// The page highlights an unknown key, and offers no approval once the node has changed the bytes.
func TestConsoleInABrowserAtALiar(t *testing.T) {
	testtier.Programs(t, "chromium", "ip")
	t.Parallel()
	if !proctest.InOwnNetwork(t) {
		return
	}
	p, f := atFake(t)
	c := consoleAtFake{p.StartConsole(), p, f}
	opened := c.opened("to", api.KeyExport, api.KeyExportRequest{Key: "k", CeremonyTerms: anHour})
	b := proctest.StartBrowser(t)
	b.Open(c.Address)
	b.Click("nav a", "Ceremonies")
	b.Click("#ceremony-list button", opened.ID[:8])
	b.AwaitText("#review .alarm", "NOBODY IN YOUR CLUSTER FILE")
	b.AwaitText("#review mark", "")
	b.AwaitText("#review button", "Approve")
	b.CheckScreen("unknown-key")
	c.lie("swap")
	b.AwaitText("#review .problem", "changed the data to be signed")
	b.Await("!" + proctest.Visible("#review button", "Approve"))
}

// A device's last restore report can predate a key, which must not result in "Keys 6 of 5".
func TestConsoleExpectsTheCurrentNumberOfKeys(t *testing.T) {
	testtier.Programs(t, "chromium", "ip")
	t.Parallel()
	if !proctest.InOwnNetwork(t) {
		return
	}
	p, _ := atFake(t)
	b := proctest.StartBrowser(t)
	b.Open(p.StartConsole().Address)
	b.AwaitText("nav a", "Overview")
	b.Await(`(import("/picture.js").then((m) => (window.expected = m.expectedVersions)), window.expected)`)
	b.Await(`expected({keys: 6, restored: {total: 5, unable: 1}}, {keys: {versions: 8}}) === 7`)
	b.Await(`expected({keys: 6}, {keys: {versions: 5}}) === 6`)
}

func TestConsoleDeletesOnlyAsConfirmed(t *testing.T) {
	c := startConsoleAtFake(t)
	c.p.Nodectl(nil, "key", "create", "k", "--type", "ecdsa-p256")
	c.refuses("nothing was deleted", "key/delete", proctest.Object{"key": "k", "after_seconds": 0, "typed": "j"})
	c.refuses("the waiting period must be between", "key/delete", proctest.Object{"key": "k", "typed": "k"})
	if shown := c.p.Nodectl(nil, "key", "show", "k"); !strings.Contains(shown, api.VersionEnabled) {
		t.Error(shown)
	}
	if answer := c.Post("key/rotate", proctest.Object{"key": "absent"}); answer.Message == "" {
		t.Errorf("a refusal of the node: %+v", answer)
	}
	c.f.set(func(f *fake) { f.age = "2.6" }) // an old policy may have a shorter wait
	c.refuses("its state may be stale", "key/deletion", proctest.Object{"key": "k"})
}

func TestConsoleKeepsItsSecretOutOfArguments(t *testing.T) {
	p, _ := atFake(t)
	script := "#!/bin/sh\nprintf %s \"$*\" >\"$0.new\" && mv \"$0.new\" \"$0.args\"\n"
	if err := proctest.WriteScript(p.Path("browser"), script); err != nil {
		t.Fatal(err)
	}
	c := p.StartConsole(p.Path("browser"))
	var args []byte
	p.Eventually("the browser is started", func(context.Context) (err error) {
		args, err = os.ReadFile(p.Path("browser.args"))
		return err
	})
	page, err := os.ReadFile(string(args))
	if err != nil || bytes.Contains(args, []byte(c.Token)) || !bytes.Contains(page, []byte(c.Address)) {
		t.Fatalf("the browser does not get a file that leads to the address: %v", err)
	}
	for _, path := range []string{string(args), filepath.Dir(string(args))} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm()&0o077 != 0 {
			t.Errorf("others can read %s: %v", path, err)
		}
	}
}
