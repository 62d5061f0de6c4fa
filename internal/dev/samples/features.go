package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"
)

// webhook is an audit sink that keeps what it gets, until it is told to refuse.
type webhook struct {
	mu       sync.Mutex
	records  bytes.Buffer
	refusing bool
}

func (h *webhook) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if body, err := io.ReadAll(r.Body); err != nil || h.refusing {
		w.WriteHeader(http.StatusServiceUnavailable)
	} else {
		h.records.Write(body)
	}
}

// refuse makes the sink fail from now on, and returns what it has taken.
func (h *webhook) refuse() []byte {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.refusing = true
	return h.records.Bytes()
}

// features makes a cluster that uses what the first released version lacks: rules, limits,
// audit sinks, schedules and the agent.
func (m *generator) features() {
	hook := new(webhook)
	server := httptest.NewServer(hook)
	defer server.Close()
	c := m.unpack("cluster.tar.gz", "features")
	check(os.Mkdir(c.at("D/backups"), 0o700))
	c.configure(1, "audit-required: file:"+c.at("D/audit.jsonl"), "audit-best-effort: "+server.URL+"/in",
		"backup-dir: "+c.at("D/backups"), "drill-every: 30d")
	c = m.start(c.dir)
	defer c.stop()
	c.runScheduledJobs()
	c.nodectl("seal", "copy", "--source", "file:"+c.at("D/seal/1"), "--name", "node-1", "--out", c.at("node-1.seal"))
	c.onNode(1, "seal", "check", c.at("node-1.seal"))
	c.agent()
	c.addRules()
	c.addLimits()
	c.nodectl("cluster", "backup", "--out", c.at("features.backup"))
	c.saveOutputs("key rule list", "key rule show released/ruled", "client list")
	c.recordWebhook(hook)
	c.stop()
	for _, name := range []string{
		"uses", "drills", "backup", "seal-copy", "audit-sinks", "audit-unsent", "rules", "approved",
	} {
		_, err := os.Stat(c.at("D/node-1/data/" + name))
		check(err)
	}
	c.makeRelocatable()
	m.pack("features.tar.gz", c.dir, "D", "agent", "answers.json", "app.pem", "bob.pem", "features.backup", "message",
		"node-1.seal", "plain", "webhook.jsonl")
}

// saveOutputs writes what command lines print to answers.json, next to D.
func (c *devCluster) saveOutputs(lines ...string) {
	answers := map[string]json.RawMessage{}
	for _, line := range lines {
		answers[line] = c.queryJSON(line)
	}
	content, err := json.MarshalIndent(answers, "", " ")
	check(err)
	check(os.WriteFile(c.at("answers.json"), content, 0o644))
}

// counts copies the files with counted uses out of that archive, and the message that was signed
// with the approval. The counts expire, so only tests with a clock of their own can always read them.
func (m *generator) counts() {
	m.run("tar", "-xzf", m.path("features.tar.gz"), "-C", m.path("files"),
		"--no-same-owner", "--strip-components=3", "D/node-1/data/approved", "D/node-1/data/uses")
	m.writeFile("files/approved.message", m.run("tar", "-xzOf", m.path("features.tar.gz"), "message"))
}

// configure adds lines to the configuration of a node.
func (c *devCluster) configure(number int, lines ...string) {
	file := c.at(fmt.Sprintf("D/node-%d/config.yaml", number))
	content, err := os.ReadFile(file)
	check(err)
	for _, line := range lines {
		content = fmt.Appendln(content, line)
	}
	check(os.WriteFile(file, content, 0o600))
}

// await waits until something is so.
func await(what string, done func() bool) {
	for end := time.Now().Add(3 * startTimeout); !done(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			panic(errors.New("waited in vain: " + what))
		}
	}
}

// exists reports whether a file matches the pattern.
func (c *devCluster) exists(pattern string) bool {
	found, err := filepath.Glob(c.at(pattern))
	check(err)
	return len(found) > 0
}

// awaitCeremony waits for an open ceremony of a kind, and returns its ID.
func (c *devCluster) awaitCeremony(kind string) (id string) {
	await("a ceremony "+kind, func() bool {
		var list struct {
			Ceremonies []struct{ ID, Kind, State string }
		}
		check(json.Unmarshal(c.queryJSON("ceremony list"), &list))
		for _, ceremony := range list.Ceremonies {
			if ceremony.Kind == kind && ceremony.State == "open" {
				id = ceremony.ID
			}
		}
		return id != ""
	})
	return id
}

// runScheduledJobs approves the drill that the first node opens, and waits for it and for a backup.
func (c *devCluster) runScheduledJobs() {
	c.nodectl("ceremony", "approve", c.awaitCeremony("drill"), "--yes")
	await("a scheduled drill and backup", func() bool {
		return c.exists("D/node-1/data/drills") && c.exists("D/backups/*.backup")
	})
}

// asApp runs a command line as the client app, at the first node.
func (c *devCluster) asApp(args ...string) {
	c.nodectl(append([]string{"--key", c.at("app.pem"), "--addr", c.address(1)}, args...)...)
}

// address returns where a node listens.
func (c *devCluster) address(number int) string {
	content, err := os.ReadFile(c.at(fmt.Sprintf("D/node-%d/config.yaml", number)))
	check(err)
	_, rest, _ := bytes.Cut(content, []byte("\nlisten: "))
	address, _, _ := bytes.Cut(rest, []byte("\n"))
	return string(address)
}

// addRules makes a key whose rule was changed once, and needs both operators. The client app has
// an approval for two uses of it, and has made one.
func (c *devCluster) addRules() {
	const key = "released/ruled"
	c.nodectl("operator", "new", "--out", c.at("bob.pem"), "--name", "bob")
	c.nodectl("operator", "add", c.at("bob.pem.pub"), "--name", "bob", "--approvals", "1", "--wait")
	c.nodectl("key", "rule", "set", key, "--approvals", "1", "--approvers", "developer", "--wait")
	c.nodectl("key", "create", key, "--type", "ecdsa-p256")
	c.nodectl("key", "rotate", key)
	c.nodectl("key", "rule", "set", key, "--approvals", "2", "--approvers", "developer,bob", "--wait")
	c.asApp("key", "request", key, "--count", "2", "--expires", "24h", "--reason", "sample")
	id := c.awaitCeremony("key-use")
	c.nodectl("ceremony", "approve", id, "--yes")
	c.nodectl("--key", c.at("bob.pem"), "ceremony", "approve", id, "--yes")
	c.asApp("key", "sign", key, "--in", c.at("message"), "--out", c.at("ruled.sig"))
}

// addLimits gives the client app a rate that it has used up, and hours.
func (c *devCluster) addLimits() {
	c.nodectl("client", "limit", "app", "released/ecdsa-p384", "--rate", "2/366d")
	c.nodectl("client", "limit", "app", "--prefix", "released/rsa-", "--hours", "08:00-18:00", "--days", "mon-fri",
		"--zone", "Europe/Berlin")
	for _, in := range []string{"message", "plain"} {
		c.asApp("key", "sign", "released/ecdsa-p384", "--in", c.at(in), "--out", c.at(in+".sig"))
	}
	await("the first node has the counts", func() bool {
		var list struct {
			Clients []struct{ Limits []struct{ Used int } }
		}
		check(json.Unmarshal(c.queryJSON("client list --addr "+c.address(1)), &list))
		return c.exists("D/node-1/data/uses") &&
			slices.ContainsFunc(list.Clients[0].Limits, func(l struct{ Used int }) bool { return l.Used == 2 })
	})
}

// recordWebhook keeps what the webhook has got, and then makes a use whose record it refuses.
func (c *devCluster) recordWebhook(hook *webhook) {
	c.asApp("key", "sign", "released/ed25519", "--in", c.at("message"), "--out", c.at("sent.sig"))
	c.nodectl("--addr", c.address(1), "key", "create", "released/last-sent", "--type", "ed25519")
	await("the webhook has the last change", func() bool {
		hook.mu.Lock()
		defer hook.mu.Unlock()
		return bytes.Contains(hook.records.Bytes(), []byte("released/last-sent"))
	})
	check(os.WriteFile(c.at("webhook.jsonl"), hook.refuse(), 0o644))
	c.asApp("key", "sign", "released/ecdsa-p521", "--in", c.at("message"), "--out", c.at("unsent.sig"))
}
