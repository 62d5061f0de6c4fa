package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

// runningConsole is nodectl console in this process. It is also its stdout.
type runningConsole struct {
	t                      testing.TB
	address, origin, token string

	mu      sync.Mutex
	printed bytes.Buffer
}

func (c *runningConsole) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.printed.Write(p)
}

// startConsole runs the console as alice until the test ends. With a browser it gives --open.
func (p *processes) startConsole(browser ...string) *runningConsole {
	p.t.Helper()
	env := map[string]string{"NODECTL_CLUSTER": p.path("cluster.json"), "NODECTL_KEY": p.path("alice.pem"), "NODECTL_ADDR": p.doors}
	args := []string{"console"}
	for _, program := range browser {
		env["BROWSER"], args = program, append(args, "--open")
	}
	c, ended := &runningConsole{t: p.t}, make(chan struct{})
	var said bytes.Buffer
	var code int
	go func() {
		defer close(ended)
		code = run(p.t.Context(), args, cli.Streams{Out: c, Err: &said}, func(name string) string { return env[name] }, openIdle)
	}()
	p.t.Cleanup(func() {
		if <-ended; code != 0 {
			p.t.Errorf("nodectl console: exit %d\n%s", code, said.String())
		}
	})
	p.eventually("the console prints its address", func(context.Context) error {
		if !isOpen(ended) {
			p.t.FailNow()
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		var err error
		c.address, err = bytes.NewBuffer(c.printed.Bytes()).ReadString('\n')
		return err
	})
	c.address = strings.TrimSpace(c.address)
	c.origin, c.token, _ = strings.Cut(c.address, "/#secret=")
	return c
}

// consoleAnswer has the fields of several answers.
type consoleAnswer struct {
	Message, Hint, Token, Digest string
	Refusal                      *struct{ Message, Hint string }
	Unknown                      []string
	Lines                        []struct {
		Label, Text string
		Alarm       bool
	}
}

// post sends a request as the page does.
func (c *runningConsole) post(name string, request object) (answer consoleAnswer) {
	c.t.Helper()
	body, _ := json.Marshal(request)
	q, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost, c.origin+"/api/"+name, bytes.NewReader(body))
	if err != nil {
		c.t.Fatal(err)
	}
	q.Header.Set("Origin", c.origin)
	q.Header.Set("Authorization", "Bearer "+c.token)
	response, err := http.DefaultClient.Do(q)
	if err != nil {
		c.t.Fatal(err)
	}
	defer response.Body.Close()
	if err := json.NewDecoder(response.Body).Decode(&answer); err != nil {
		c.t.Fatal(err)
	}
	return answer
}

// consoleAtFake is a console whose cluster is a member that can lie.
type consoleAtFake struct {
	*runningConsole
	p *processes
	f *fake
}

func atFake(t *testing.T) (*processes, *fake) {
	t.Helper()
	p := &processes{t: t, dir: t.TempDir()}
	f, err := newFake(p.path("s"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(f.close)
	p.nodectl(nil, "operator", "new", "--out", p.path("alice.pem"))
	p.nodectl(&process{door: "unix:" + f.path}, "cluster", "init", "--operator", p.path("alice.pem.pub"))
	p.loadKey()
	p.nodes = []*process{{addr: f.address()}}
	return p, f
}

func startConsoleAtFake(t *testing.T) consoleAtFake {
	t.Helper()
	p, f := atFake(t)
	c := p.startConsole()
	c.token = c.post("enter", nil).Token
	return consoleAtFake{c, p, f}
}

// opened opens a ceremony while the member tells a lie, and signs nothing.
func (c consoleAtFake) opened(lie, route string, request any) (opened api.Ceremony) {
	c.t.Helper()
	c.lie(lie)
	if _, err := c.p.client().Do(c.t.Context(), route, request, &opened); err != nil {
		c.t.Fatal(err)
	}
	return opened
}

func (c consoleAtFake) lie(lie string) { c.f.set(func(f *fake) { f.lie = lie }) }

// refuses checks that a request fails with these words, and that nothing was ever approved.
func (c consoleAtFake) refuses(words, name string, request object) {
	c.t.Helper()
	if answer := c.post(name, request); !strings.Contains(answer.Message, words) {
		c.t.Errorf("%s: want %q, got %+v", name, words, answer)
	}
	c.f.set(func(f *fake) {
		if f.signed > 0 {
			c.t.Fatalf("%s: an approval was signed", name)
		}
	})
}

var anHour = api.CeremonyTerms{Reason: "two  blanks\tand a tab", ExpiresSeconds: 3600}

func TestConsoleSignsOnlyWhatItShowed(t *testing.T) {
	c := startConsoleAtFake(t)
	opened := c.opened("swap", api.KeyExport, api.KeyExportRequest{Key: "k", CeremonyTerms: anHour})
	c.lie("")
	review := c.post("ceremony/review", object{"id": opened.ID})
	if review.Digest != fmt.Sprintf("%x", sha256.Sum256(opened.Open)) || review.Refusal != nil || len(review.Unknown) > 0 {
		t.Fatalf("%+v", review)
	}
	var shown []string
	for _, l := range review.Lines {
		shown = append(shown, strings.Fields(l.Label+" "+l.Text)...)
	}
	if printed := c.p.nodectl(nil, "ceremony", "show", opened.ID); !slices.Equal(shown, strings.Fields(printed)) {
		t.Errorf("the console shows %q, and nodectl\n%s", shown, printed)
	}

	decision := object{"id": opened.ID, "digest": review.Digest}
	c.refuses("other bytes", "ceremony/approve", object{"id": opened.ID})
	c.lie("swap") // the same ceremony, for another wrapped key
	c.refuses("other bytes", "ceremony/approve", decision)
	c.refuses("other bytes", "ceremony/deny", decision)
	c.lie("")
	if answer := c.post("ceremony/approve", decision); answer.Message != "" {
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
	for lie, words := range map[string]string{"cluster": "not yours", "set": "that you have pinned", "late": "it expired", "target": "in your cluster file"} {
		opened := c.opened(lie, api.DeviceReplace, api.ReplaceRequest{Node: c.f.id.String(), CeremonyTerms: anHour})
		review := c.post("ceremony/review", object{"id": opened.ID})
		if review.Refusal == nil || !strings.Contains(review.Refusal.Message, words) || review.Refusal.Hint == "" {
			t.Errorf("%s: %+v", lie, review)
		}
		c.refuses(words, "ceremony/approve", object{"id": opened.ID, "digest": review.Digest})
	}
}

func TestConsoleChecksItsOwnCeremony(t *testing.T) {
	c := startConsoleAtFake(t)
	for lie, words := range map[string]string{"successor": "adds a reshare", "reason": "gave the reason", "expiry": "made it expire"} {
		c.lie(lie)
		c.refuses(words, "device/replace", object{"node": "node-1", "reason": "broke"})
	}
	c.lie("")
	c.refuses("give a reason", "device/replace", object{"node": "node-1", "reason": " "})
	c.refuses("no member is called", "device/replace", object{"node": "node", "reason": "broke"})
	c.f.set(func(f *fake) { f.two, f.changes = true, f.changes+1 })
	c.refuses("when the console started", "device/replace", object{"node": "node-2", "reason": "broke"})
}

func TestConsoleMarksUnknownKeys(t *testing.T) {
	c := startConsoleAtFake(t)
	for label, opened := range map[string]api.Ceremony{
		"who fetches it": c.opened("to", api.KeyExport, api.KeyExportRequest{Key: "k", CeremonyTerms: anHour}),
		"shares go to":   c.opened("target", api.DeviceReplace, api.ReplaceRequest{Node: c.f.id.String(), CeremonyTerms: anHour}),
	} {
		review := c.post("ceremony/review", object{"id": opened.ID})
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
	t.Parallel()
	if testing.Short() {
		t.Skip("takes long: a browser")
	}
	p, f := atFake(t)
	c := consoleAtFake{p.startConsole(), p, f}
	opened := c.opened("to", api.KeyExport, api.KeyExportRequest{Key: "k", CeremonyTerms: anHour})
	b := startBrowser(t)
	b.open(c.address)
	b.click("nav a", "Ceremonies")
	b.click("#ceremony-list button", opened.ID[:8])
	b.sees("#review .alarm", "NOBODY IN YOUR CLUSTER FILE")
	b.sees("#review mark", "")
	b.sees("#review button", "Approve")
	b.inspect("unknown-key")
	c.lie("swap")
	b.sees("#review .problem", "other bytes to sign")
	b.await("!" + visible("#review button", "Approve"))
}

func TestConsoleDeletesOnlyAsConfirmed(t *testing.T) {
	c := startConsoleAtFake(t)
	c.p.nodectl(nil, "key", "create", "k", "--type", "ecdsa-p256")
	c.refuses("nothing was deleted", "key/delete", object{"key": "k", "after_seconds": 0, "typed": "j"})
	c.refuses("the wait is between", "key/delete", object{"key": "k", "typed": "k"})
	if shown := c.p.nodectl(nil, "key", "show", "k"); !strings.Contains(shown, api.VersionEnabled) {
		t.Error(shown)
	}
	if answer := c.post("key/rotate", object{"key": "absent"}); answer.Message == "" || answer.Hint == "" {
		t.Errorf("a refusal of the node: %+v", answer)
	}
}

func TestConsoleKeepsItsSecretOutOfArguments(t *testing.T) {
	p, _ := atFake(t)
	script := "#!/bin/sh\nprintf %s \"$*\" >\"$0.new\" && mv \"$0.new\" \"$0.args\"\n"
	if err := os.WriteFile(p.path("browser"), []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	c := p.startConsole(p.path("browser"))
	var args []byte
	p.eventually("the browser is started", func(context.Context) (err error) {
		args, err = os.ReadFile(p.path("browser.args"))
		return err
	})
	page, err := os.ReadFile(string(args))
	if err != nil || bytes.Contains(args, []byte(c.token)) || !bytes.Contains(page, []byte(c.address)) {
		t.Fatalf("the browser does not get a file that leads to the address: %v", err)
	}
	for _, path := range []string{string(args), filepath.Dir(string(args))} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm()&0o077 != 0 {
			t.Errorf("others can read %s: %v", path, err)
		}
	}
}
