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
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// No person file, escrow file or certificate is copied to a machine, and the Transit port and a schedule return.
func TestAllMachinesAreRestoredWithPrintedCommands(t *testing.T) {
	t.Parallel()
	r := deploy(t).onNewMachines("a", "b", "c")
	alice, certificate := r.at("alice"), newServerCertificate(t)
	r.at("c").run("echo 'drill-every: 30d' >> /etc/keycustodian/config.yaml")
	web := r.addTransitApplication(certificate)
	// The chain has no final newline, so the printed cat joins its END line to the key's BEGIN line.
	alice.run(`printf %s "$(sed -n '/BEGIN CERT/,/END CERT/p' ` + certificate.file + `)" > fullchain.pem`)
	alice.run(`sed '/BEGIN CERT/,/END CERT/d' ` + certificate.file + " > privkey.pem")
	alice.repeat(`rm -f custodians.backup; nodectl cluster backup --out custodians.backup
nodectl node commands --from custodians.backup 127.0.0.1 127.0.0.1 127.0.0.1`, "--transit-listen")
	for _, name := range r.machines {
		r.at(name).destroy()
	}
	r.each("rm *.person", "alice", "bob")
	r.copyBackups(r.page)
	r.prepareMachines()
	const again = "nodectl node setup --name c --listen 10.0.0.1:7400 --operator carol.person --api-cert-stdin < "
	r.refused("c", again+newServerCertificate(t).file, "will not be overwritten")
	r.refused("spare", again+certificate.file+" --seal-copy absent", "mount the disk")
	r.at("spare").run("test ! -e /etc/keycustodian/privkey.pem")
	r.restoreFromBackup()
	r.checkAndRetire()
	if status := alice.run("nodectl cluster status"); strings.Contains(status, "--wiped") {
		t.Errorf("a device is still not retired:\n%s", status)
	}

	r.says(r.at("c").run("cat /etc/keycustodian/config.yaml; ls -l /etc/keycustodian/privkey.pem"), "720h", "-rw-------")
	var encrypted struct{ Data struct{ Ciphertext string } }
	r.must(web.call(t.Context(), http.MethodPost, "transit/encrypt/1", map[string]string{"plaintext": "b2xk"}, &encrypted))
}

// Bob has lost his operator key, so the backup is restored as a new cluster, on nodes with a required audit sink.
// Alice's command and a node are killed twice. Afterwards a Transit application needs only the new address.
func TestANewClusterAfterALostOperatorKeySurvivesKills(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	r := deploy(t).onNewMachines("d", "e", "f")
	alice, bob, certificate := r.at("alice"), r.at("bob"), newServerCertificate(t)
	web := r.addTransitApplication(certificate)
	var encrypted, decrypted struct {
		Data struct{ Ciphertext, Plaintext string }
	}
	r.must(web.call(t.Context(), http.MethodPost, "transit/encrypt/1", map[string]string{"plaintext": "b2xk"}, &encrypted))
	alice.run(`nodectl key rotate transit/1
nodectl key certificate sign ca --self --ca --subject CN=CA --valid-for 9d --out ca.crt
nodectl key certificate show ca > before.crt; nodectl export --out before.yaml
rm -f custodians.backup; nodectl cluster backup --out custodians.backup`)
	r.copyBackups(r.page)
	bob.run(`rm bob.pem bob.person; mkdir new; (cd new; nodectl person new bob --no-passphrase); cp new/bob.person .
export NODECTL_KEY=$PWD/new/bob.pem`)
	bob.carry(alice, "bob.person")

	sink := startRecordingSink(t)
	flags, ports := map[string]string{}, map[string]string{}
	for _, name := range r.machines {
		ports[name] = proctest.FreeAddress(t)
		flags[name] = fmt.Sprintf("--audit-required %s/in --transit-listen %s --api-cert %[3]s --api-cert-key %[3]s",
			sink.url, ports[name], certificate.file)
	}
	r.setUpMachines(flags)
	command := r.withCodes(strings.TrimSpace(r.page.find("--new-cluster")))
	hers := alice.start(command).await(awaitsApprover)
	killAliceAnd := func(machine string) {
		hers.kill()
		r.at(machine).node.Kill()
		r.at(machine).systemctl("start keycustodian")
		r.awaitMember(machine)
		hers = alice.start(command)
	}
	// The reshare cannot end until Bob sends his share, and the restart of a node ends its ceremony.
	sentShare := regexp.MustCompile(`sent your share`)
	his := bob.start(command + " --identity bob.key --send-share=false")
	hers.await(sentShare)
	killAliceAnd("f")
	hers.await(regexp.MustCompile(`(?s)is being retried.*sent your share`))
	his.kill()
	killAliceAnd("d")
	for _, name := range []string{"a", "b", "c"} {
		r.at(name).destroy()
	}
	his = bob.start(command + " --identity bob.key")
	hers.until(func() bool { return his.err != nil })
	r.says(his.wait(), "the cluster is restored")
	hers.wait()

	alice.run("cp new-cluster/cluster.json .")
	alice.carry(r.at("app"), "cluster.json")
	r.appSigns()
	alice.run("nodectl key certificate show ca | cmp - before.crt; nodectl apply before.yaml --diff --prune")
	for _, name := range r.machines {
		web.url = "https://" + ports[name]
		request := map[string]string{"ciphertext": encrypted.Data.Ciphertext}
		if r.must(web.call(t.Context(), http.MethodPost, "transit/decrypt/1", request, &decrypted)); decrypted.Data.Plaintext != "b2xk" {
			t.Errorf("%s answers %+v", name, decrypted)
		}
	}
	r.must(os.WriteFile(alice.path("sink.jsonl"), sink.records(), 0o600))
	alice.run("nodectl audit verify sink.jsonl; grep -q key.decrypt sink.jsonl")
}

// addTransitApplication adds a client with a token, and its keys.
func (r *newMachines) addTransitApplication(c serverCertificate) transit {
	alice, address := r.at("alice"), proctest.FreeAddress(r.t)
	fingerprint := regexp.MustCompile(`[0-9a-f]{64}`).FindString(alice.run("nodectl client new --token --out web.token"))
	file := fmt.Appendf(nil, `clients:
  web: {auth: token, fingerprint: %s, verbs: [encrypt, decrypt, list], prefixes: [transit/], ends: never, limits: {transit/*: {rate: 99/1h}}}
keys:
  ca: {type: ecdsa-p256, rotate-every: 900d}
`, fingerprint)
	for i := range 2 {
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

// A recordingSink is a webhook that stores audit records.
type recordingSink struct {
	url string

	mu       sync.Mutex
	accepted []byte
}

func startRecordingSink(t *testing.T) *recordingSink {
	sink := &recordingSink{}
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
		batch, err := io.ReadAll(request.Body)
		if err != nil {
			return // its node was killed
		}
		sink.mu.Lock()
		defer sink.mu.Unlock()
		sink.accepted = append(sink.accepted, batch...)
	}))
	t.Cleanup(server.Close)
	sink.url = server.URL
	return sink
}

func (s *recordingSink) records() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return bytes.Clone(s.accepted)
}
