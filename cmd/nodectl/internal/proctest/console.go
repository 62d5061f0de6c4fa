package proctest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
)

// NodeCard returns the CSS selector of a node's card in the console.
func NodeCard(n *Node) string { return fmt.Sprintf("#nodes [data-node=%q]", n.Name) }

// RefillInConsole fills the new device of a node, which shows a state, and follows the restore until
// a key is back.
func RefillInConsole(b *Browser, n *Node, state, key string) {
	b.T.Helper()
	b.AwaitText(NodeCard(n), state)
	b.AwaitText("#findings", "nodectl device replace --node "+n.Name)
	b.CheckScreen("blank-device")
	b.Click(NodeCard(n)+" button", "Provision device")
	b.Await(`document.activeElement.name === "reason"`)
	b.Write("the card ")
	b.CheckFocusKept("#source")
	b.Write("broke")
	b.Await(`document.activeElement.value === "the card broke"`)
	if state != "blank" {
		b.AwaitText("#fill-what", "erases")
	}
	b.CheckScreen("fill")
	b.Click("#fill button", "Request and approve")
	b.AwaitText("#restore-state", "success")
	b.Await(Visible("#restore tr", key+"@1") + `?.innerText.includes("in the device")`)
	b.Await(`document.querySelector("#restore progress").position === 1`)
	b.CheckScreen("restore")
	b.Click("#restore button", "Close")
	b.AwaitText(NodeCard(n), "ready")
	b.Await("!" + Visible("#findings", "nodectl device replace --node "+n.Name))
}

// CheckFocusKept waits until the text of an element changes, and checks that the focus has stayed.
func (b *Browser) CheckFocusKept(selector string) {
	b.T.Helper()
	text := fmt.Sprintf("document.querySelector(%q).textContent", selector)
	b.Await("(window.before = [document.activeElement, " + text + "])")
	b.Await("before[1] !== " + text)
	var stayed bool
	if err := b.eval(&stayed,
		"before[0] === document.activeElement && before[0] !== document.body"); err != nil || !stayed {
		b.T.Errorf("an update has taken the focus: %v", err)
	}
}

// Console is a running nodectl console. It is also its stdout.
type Console struct {
	T                      testing.TB
	Address, Origin, Token string

	mu      sync.Mutex
	printed bytes.Buffer
}

func (c *Console) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.printed.Write(p)
}

// StartConsole runs the console as alice until the test ends. With a browser it gives --open.
func (p *Cluster) StartConsole(browser ...string) *Console {
	p.T.Helper()
	return p.StartConsoleAs("alice", browser...)
}

// StartConsoleAs is StartConsole with the key in NAME.pem.
func (p *Cluster) StartConsoleAs(name string, browser ...string) *Console {
	p.T.Helper()
	env := map[string]string{
		"NODECTL_CLUSTER": p.Path("cluster.json"), "NODECTL_KEY": p.Path(name + ".pem"), "NODECTL_ADDR": p.Addresses,
	}
	args := []string{"console"}
	for _, program := range browser {
		env["BROWSER"], args = program, append(args, "--open")
	}
	c, ended := &Console{T: p.T}, make(chan struct{})
	var stderr bytes.Buffer
	var code int
	go func() {
		defer close(ended)
		code = runNodectl(p.T, args, c, &stderr, env)
	}()
	p.T.Cleanup(func() {
		if <-ended; code != 0 {
			p.T.Errorf("nodectl console: exit %d\n%s", code, stderr.String())
		}
	})
	p.Eventually("the console prints its address", func(context.Context) error {
		if !IsOpen(ended) {
			p.T.FailNow()
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		var err error
		c.Address, err = bytes.NewBuffer(c.printed.Bytes()).ReadString('\n')
		return err
	})
	c.Address = strings.TrimSpace(c.Address)
	c.Origin, c.Token, _ = strings.Cut(c.Address, "/#secret=")
	return c
}

// consoleResponse has the fields of several answers.
type consoleResponse struct {
	Message, Hint, Token, Digest string
	Refusal                      *struct{ Message, Hint string }
	Sentence                     string
	Pending                      struct{ Ceremony string }
	Unknown                      []string
	Lines                        []struct {
		Label, Text   string
		Alarm, Folded bool
	}
}

// Post sends a request as the page does.
func (c *Console) Post(name string, request Object) (answer consoleResponse) {
	c.T.Helper()
	body, _ := json.Marshal(request)
	q, err := http.NewRequestWithContext(c.T.Context(), http.MethodPost, c.Origin+"/api/"+name, bytes.NewReader(body))
	if err != nil {
		c.T.Fatal(err)
	}
	q.Header.Set("Origin", c.Origin)
	q.Header.Set("Authorization", "Bearer "+c.Token)
	response, err := http.DefaultClient.Do(q)
	if err != nil {
		c.T.Fatal(err)
	}
	defer response.Body.Close()
	if err := json.NewDecoder(response.Body).Decode(&answer); err != nil {
		c.T.Fatal(err)
	}
	return answer
}
