package e2e

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// Bob has lost his operator key, so the cluster is rebuilt on nodes with a required audit sink. Alice's command and
// a node are killed twice. Afterwards a Transit application needs only the new address.
func TestARebuildAfterALostOperatorKeySurvivesKills(t *testing.T) {
	t.Parallel()
	r := deploy(t).rebuildOn("d", "e", "f")
	alice, certificate := r.at("alice"), newServerCertificate(t)
	web := r.addTransitApplication(certificate)
	var encrypted, decrypted struct {
		Data struct{ Ciphertext, Plaintext string }
	}
	r.must(web.call(t.Context(), http.MethodPost, "transit/encrypt/1", map[string]string{"plaintext": "b2xk"}, &encrypted))
	alice.run(`nodectl key rotate transit/1
nodectl key certificate sign ca --self --ca --subject CN=CA --valid-for 9d --out ca.crt
nodectl key certificate show ca > before.crt; nodectl export --out before.yaml`)
	r.loseKeyOfBob()

	sink := r.startSink(regexp.MustCompile(`"key\.import".*"ca["@]`))
	flags, ports := map[string]string{}, map[string]string{}
	for _, name := range r.machines {
		ports[name] = proctest.FreeAddress(t)
		flags[name] = fmt.Sprintf("--audit-required %s/in --transit-listen %s --api-cert %[3]s --api-cert-key %[3]s",
			sink.url, ports[name], certificate.file)
	}
	r.setUpMachines(flags)
	r.start()
	r.await(func() bool { return strings.Contains(r.hers.output, "dealing, 0 of 2") })
	r.says(r.hers.output, "the former cluster is still running")
	r.killAliceAnd("f", func() {})
	r.hers.await(regexp.MustCompile(`(?s)is being retried.*dealing, 0 of 2`)) // the restart has ended the first ceremony
	r.enterFiles("alice", "bob")
	// The import of ca is committed but not acknowledged, so Alice's command has set nothing else of that key.
	r.await(sink.holds.Load)
	r.killAliceAnd("d", sink.release)
	for _, name := range []string{"a", "b", "c"} {
		r.at(name).destroy()
	}
	r.finish()

	alice.run("nodectl key certificate show ca | cmp - before.crt; nodectl apply before.yaml --diff --prune")
	for _, name := range r.machines {
		web.url = "https://" + ports[name]
		request := map[string]string{"ciphertext": encrypted.Data.Ciphertext}
		if r.must(web.call(t.Context(), http.MethodPost, "transit/decrypt/1", request, &decrypted)); decrypted.Data.Plaintext != "b2xk" {
			t.Errorf("%s answers %+v", name, decrypted)
		}
	}
	r.must(os.WriteFile(alice.path("sink.jsonl"), sink.records(), 0o600))
	alice.run("nodectl audit verify --from-start sink.jsonl; grep -q key.decrypt sink.jsonl")
}

// addTransitApplication adds a client with a token, and more keys than a rebuild imports at a time.
func (r *rebuild) addTransitApplication(c serverCertificate) transit {
	alice, address := r.at("alice"), proctest.FreeAddress(r.t)
	fingerprint := regexp.MustCompile(`[0-9a-f]{64}`).FindString(alice.run("nodectl client new --token --out web.token"))
	file := fmt.Appendf(nil, `clients:
  web: {auth: token, fingerprint: %s, verbs: [encrypt, decrypt, list], prefixes: [transit/], ends: never, limits: {transit/*: {rate: 99/1h}}}
keys:
  ca: {type: ecdsa-p256, rotate-every: 900d}
`, fingerprint)
	for i := range 40 {
		file = fmt.Appendf(file, "  transit/%d: {type: aes-256, rotate-every: 90d}\n", i)
	}
	r.must(os.WriteFile(alice.path("web.yaml"), append(file, "version: 1\n"...), 0o600))
	alice.start("nodectl apply web.yaml").approvedBy(r.at("bob"), "nodectl approve ID")
	n := r.at("c").node
	n.Stop()
	n.Reconfigure("name:", fmt.Sprintf("transit-listen: %s\napi-cert: %[2]s\napi-cert-key: %[2]s\nname:", address, c.file))
	n.Restart()
	token, err := os.ReadFile(alice.path("web.token"))
	r.must(err)
	return c.client(r.t, address, strings.TrimSpace(string(token)))
}

// loseKeyOfBob writes a last backup, and gives Bob new keys.
func (r *rebuild) loseKeyOfBob() {
	r.at("a").run("nodectl --addr unix:/run/keycustodian/socket cluster backup --out custodians.backup")
	r.at("a").carry(r.at("bob"), "custodians.backup")
	r.at("bob").run(`rm bob.pem bob.person; mkdir new; cp *.person bob.escrow custodians.backup new; cd new
nodectl person new bob --no-passphrase; export NODECTL_KEY=$PWD/bob.pem`)
	r.at("bob").carry(r.at("alice"), "bob.person")
	r.renewed = "bob"
}

// killAliceAnd kills Alice's command and a node, and starts both again.
func (r *rebuild) killAliceAnd(machine string, meanwhile func()) {
	r.t.Helper()
	r.hers.kill()
	r.at(machine).node.Kill()
	meanwhile()
	r.at(machine).systemctl("start keycustodian")
	r.awaitMember(machine)
	r.hers = r.begin("alice", r.setUpCommand(0))
}

// holdingSink is a webhook for audit records that does not accept a certain record until it is released.
type holdingSink struct {
	url     string
	holds   atomic.Bool
	release func()

	mu       sync.Mutex
	accepted []byte
}

func (s *site) startSink(held *regexp.Regexp) *holdingSink {
	released := make(chan struct{})
	sink := &holdingSink{release: sync.OnceFunc(func() { close(released) })}
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
		batch, err := io.ReadAll(request.Body)
		if err != nil {
			return // its node was killed
		}
		if held.Match(batch) {
			sink.holds.Store(true)
			select {
			case s.events <- func() {}: // wakes the test
			case <-released:
			}
			<-released
		}
		sink.mu.Lock()
		defer sink.mu.Unlock()
		sink.accepted = append(sink.accepted, batch...)
	}))
	s.t.Cleanup(server.Close)
	s.t.Cleanup(sink.release)
	sink.url = server.URL
	return sink
}

func (s *holdingSink) records() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return bytes.Clone(s.accepted)
}
