package vault

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/agent"
)

// Released is the agent of a release, for TestReleasedAgentAnswersAlike. The comparison needs this package's tables.
// The test itself starts a cluster, whose nodes import this package, so it is in package vault_test.
type Released struct {
	Custodian agent.Custodian
	Sockets   string
	Create    func(name string, of keytype.Type)
	Differs   func(topic, change, example string)
	// AcceptsCapitals is set for a release whose key names may have capitals.
	AcceptsCapitals bool
}

func (released Released) Compare(t *testing.T, keyTypes []keytype.Type) {
	ours := httptest.NewServer(New(Config{Custodian: released.Custodian}))
	defer ours.Close()
	socket := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", filepath.Join(released.Sockets, "vault"))
	}}
	defer socket.CloseIdleConnections()
	c := &comparison{
		Released: released,
		old:      comparedAgent{t, "old", &http.Client{Transport: socket}, "http://localhost"}, new: comparedAgent{t, "new", ours.Client(), ours.URL},
	}
	for _, keyType := range keyTypes {
		c.pathsOfKey(keyType)
	}
	c.pathsWithoutKey()
	c.mountsNamedLikeOperations()
	c.headersAndQueries()
	c.keyWithCapitals(t)
	t.Logf("compared %d calls", c.calls)
}

type comparison struct {
	Released
	old, new comparedAgent
	calls    int
}

// thoroughTypes has one key type of each family. These also get odd values, and the fields of other operations.
var thoroughTypes = []string{"aes-256", "ecdsa-p256", "ed25519", "hmac-256", "mldsa-44", "rsa-2048"}

func (c *comparison) pathsOfKey(t keytype.Type) {
	c.Create("shared/"+t.Name, t)
	made := jsonObject{}
	for _, operation := range []string{"encrypt", "sign", "hmac"} {
		body := jsonObject{"plaintext": message, "input": message}
		maps.Copy(made, c.old.send(call{method: opWrite, path: "shared/" + operation + "/" + t.Name, body: body}).result())
	}
	delete(made, "key_version")
	for _, e := range slices.Concat(transitEndpoints, unsupportedEndpoints) {
		usual := usualCall(e, t.Name, made)
		switch changesKey := strings.HasPrefix(e.path, "keys/") && e.method != opRead && e.path != "keys/{key}/csr"; {
		case !strings.Contains(e.path, "{key}"):
		case !changesKey:
			usual.path = "shared/" + strings.Replace(usual.path, "{key}", t.Name, 1)
			c.withFields(e, usual, slices.Contains(thoroughTypes, t.Name))
		case t.Name == "aes-256":
			c.withFields(e, usual, true)
		case t.Family != keytype.RSA || creates(usual): // each of these calls needs a new key, which takes long for RSA
			c.compare(topicOf(e), usual, "")
		}
	}
}

// An agent before 0.5.0 lists a key with capitals, and refuses to use it. No agent takes another key for it.
func (c *comparison) keyWithCapitals(t *testing.T) {
	for _, name := range []string{"x509-CA-A", "plain"} {
		c.new.send(call{method: opWrite, path: "spire/keys/" + name})
	}
	usableByOld := []string{"plain"}
	if c.AcceptsCapitals {
		usableByOld = append(usableByOld, "x509-CA-A")
	}
	for a, usable := range map[comparedAgent][]string{c.old: usableByOld, c.new: {"plain", "x509-CA-A"}} {
		if got := fmt.Sprint(a.send(call{method: opList, path: "spire/keys"}).result()["keys"]); got != "[plain x509-CA-A]" {
			t.Errorf("%s lists %s", a.url, got)
		}
		if !a.send(call{method: opWrite, path: "spire/keys/x509-ca-a"}).refused() {
			t.Errorf("%s creates another spelling", a.url)
		}
		for _, name := range []string{"plain", "Plain", "x509-CA-A", "x509-ca-a"} {
			r := a.send(call{method: opWrite, path: "spire/encrypt/" + name, body: jsonObject{"plaintext": message}})
			if r.refused() == slices.Contains(usable, name) {
				t.Errorf("%s encrypts with %s: %v", a.url, name, r)
			}
		}
	}
}

func creates(c call) bool {
	path, _, _ := strings.Cut(c.path, "?")
	return c.method == opWrite && path == "keys/{key}"
}

func (c *comparison) pathsWithoutKey() {
	for _, e := range slices.Concat(transitEndpoints, unsupportedEndpoints) {
		if usual := usualCall(e, "", nil); !strings.Contains(e.path, "{key}") {
			usual.path = "shared/" + usual.path
			c.withFields(e, usual, true)
		}
	}
	// Lists come first, while both agents have the same tokens and mounts.
	for _, first := range []bool{true, false} {
		for _, e := range agentEndpoints {
			if first != (e.method == opList || strings.HasSuffix(e.path, "/mounts")) {
				continue
			}
			usual := usualCall(e, "", nil)
			if c.withFields(e, usual, true); strings.HasSuffix(e.path, "-self") {
				usual.header = map[string]string{"X-Vault-Token": "{token}"}
				c.withFields(e, usual, true)
			}
		}
	}
}

func (c *comparison) mountsNamedLikeOperations() {
	words := map[string]bool{}
	for _, e := range slices.Concat(transitEndpoints, unsupportedEndpoints) {
		words[splitPath(e.path)[0]] = true
	}
	delete(words, "keys") // keys/random would make a key
	for _, word := range slices.Sorted(maps.Keys(words)) {
		c.Create("named/"+word+"/k", keytype.ByName("aes-256"))
		for _, request := range []call{{method: opRead, path: "keys/k"}, {method: opList, path: "keys"}, {method: opWrite, path: "random"}} {
			request.path = "named/" + word + "/" + request.path
			c.compare("a mount that is named like an operation", request, "")
		}
	}
}

func (c *comparison) headersAndQueries() {
	usual := call{method: opRead, path: "shared/keys/aes-256"}
	for _, value := range []string{"", "0", "true", "1h"} {
		for name := range headers {
			request := usual
			request.header = map[string]string{name: value}
			c.compare("header "+name, request, "")
		}
		for name := range queryFields {
			c.compare("field "+name, usual.withQuery(name, value), "")
		}
	}
	usual.path += "?trace=100%"
	c.compare("a malformed query", usual, "")
}

// topicOf names an endpoint by its first two fixed segments, so that the forms of one operation are one topic.
func topicOf(e endpoint) string {
	fixed := slices.DeleteFunc(splitPath(e.path), func(segment string) bool { return segment[0] == '{' })
	return "path " + strings.Join(fixed[:min(len(fixed), 2)], "/")
}

// withFields compares the usual call of an endpoint. If the release answers that, it also tries each field.
func (c *comparison) withFields(e endpoint, usual call, thorough bool) {
	before, known := c.compare(topicOf(e), usual, "")
	if before.refused() {
		return
	}
	all := fieldTable{}
	if thorough && usual.keyType != "" {
		for _, other := range transitEndpoints {
			maps.Copy(all, other.fields)
		}
	}
	all = all.with(e.fields)
	for _, name := range slices.Sorted(maps.Keys(all)) {
		from, own := all, e.fields[name].decoder != nil
		if own {
			from = e.fields
		}
		for _, variant := range usual.variantsOf(name, from, thorough && own) {
			c.compare("field "+name, variant, known)
		}
	}
}

// compare sends a call to both agents. It notes how the answers differ, unless that is the known change of the usual call.
func (c *comparison) compare(topic string, request call, known string) (before reply, change string) {
	c.calls++
	before, after := c.ask(c.old, request), c.ask(c.new, request)
	if change = before.changeTo(after); change != "" && change != known {
		c.Differs(topic, change, fmt.Sprintf("%v\n\tbefore: %.400s\n\tnow:    %.400s", request, fmt.Sprint(before), fmt.Sprint(after)))
	}
	return before, change
}

// ask makes the key, token or mount that a call changes, and sends the call.
func (c *comparison) ask(a comparedAgent, request call) reply {
	own := fmt.Sprint("n", c.calls)
	replacements := []string{"{own}", own, "{key}", own}
	ownKey := strings.Contains(request.path, "{key}")
	switch text := request.String(); {
	case ownKey:
		if !creates(request) {
			c.Create(a.name+"/"+own, keytype.ByName(request.keyType))
			a.send(call{method: opWrite, path: a.name + "/keys/" + own + "/config", body: jsonObject{"deletion_allowed": true}})
		}
		request.path = a.name + "/" + request.path
	case strings.Contains(text, "{token}") || strings.Contains(text, "{accessor}"):
		auth := a.send(call{method: opWrite, path: "auth/token/create", body: jsonObject{"ttl": "2h"}}).body["auth"].(jsonObject)
		replacements = append(replacements, "{token}", auth["client_token"].(string), "{accessor}", auth["accessor"].(string))
	case strings.Contains(text, "mounts/{own}") && (request.method != opWrite || strings.Contains(text, "/tune")):
		a.send(call{method: opWrite, path: "sys/mounts/" + own, body: jsonObject{"type": "transit"}})
	}
	r := a.send(request, replacements...)
	c.old.open(request, r)
	if versions, _ := r.result()["keys"].(jsonObject); ownKey {
		for _, version := range versions {
			if v, ok := version.(jsonObject); ok {
				v["public_key"] = len(v["public_key"].(string))
			}
		}
	}
	return r
}
