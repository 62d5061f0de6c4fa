package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// A cluster of a released version that has rules, limits, audit sinks, schedules and an agent goes
// on with all of them. The parts run one after the other.
func TestReleasedFeaturesGoOn(t *testing.T) {
	testtier.Programs(t, "ip", "bash", "curl", "age", "pkcs11-tool")
	testtier.Files(t, "/usr/lib/*/pkcs11/p11-kit-client.so")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("features.tar.gz") {
			return // it has no such sample
		}
		t.Parallel()
		if !proctest.InOwnNetwork(t) {
			return
		}
		f := &oldFeatures{release: release{t, r.unpack("features.tar.gz")}}
		f.unsent = f.file("D/node-1/data/audit-unsent")
		f.firstOperators = filepath.Join(r.unpack("cluster.tar.gz"), "D", "cluster.json")
		f.listen()
		f.p = r.start(f.path("D"))
		f.p.AwaitReady()
		t.Run("the last drill, backup and copy of the seal secret are known", f.known)
		t.Run("rules and limits are the same", f.same)
		t.Run("counted uses stay counted", f.counted)
		t.Run("the rule needs both approvers", f.ruled)
		t.Run("sinks go on where they were", f.sinks)
		t.Run("programs read what the agent gave them", f.agent)
		t.Run("a backup brings rules and limits back", func(t *testing.T) {
			f.p.Nodectl(nil, "client", "unlimit", "app", "released/ecdsa-p384")
			restoreAll(f.p, f.path("features.backup"))
			f.same(t)
		})
		for _, n := range f.p.Nodes {
			n.Stop()
		}
	})
}

// oldFeatures is the unpacked archive of such a cluster, and its nodes.
type oldFeatures struct {
	release
	p      *proctest.Cluster
	unsent []byte // records that the webhook lacked
	// firstOperators is a cluster file from the time of the scheduled backup.
	firstOperators string

	mu       sync.Mutex
	received []byte // by the webhook, since the start
}

func (f *oldFeatures) path(name string) string { return filepath.Join(f.folder, name) }

// listen serves the first node's webhook at its former address, in the test's own network.
func (f *oldFeatures) listen() {
	address := regexp.MustCompile(`http://(127\.0\.0\.1:\d+)/`).FindSubmatch(f.file("D/node-1/config.yaml"))
	l, err := net.Listen("tcp", string(address[1]))
	if err != nil {
		f.t.Fatal(err)
	}
	server := &http.Server{Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body) // what is cut off fails the verification
		f.mu.Lock()
		defer f.mu.Unlock()
		f.received = append(f.received, body...)
	})}
	go server.Serve(l)
	f.t.Cleanup(func() { server.Close() })
}

// ask reads what a command line prints as JSON at the first node.
func (f *oldFeatures) ask(t *testing.T, line string, into any) {
	t.Helper()
	if err := json.Unmarshal([]byte(f.p.Nodectl(nil, append(strings.Fields(line), "--addr", f.p.Nodes[0].Addr, "-o", "json")...)), into); err != nil {
		t.Fatalf("nodectl %s: %v", line, err)
	}
}

func (f *oldFeatures) known(t *testing.T) {
	var status api.Status
	f.ask(t, "cluster status", &status)
	if status.Drills == nil || status.Drills.Last == nil || status.Backup == nil || status.Node.SealCopyChecked == nil {
		t.Errorf("drills %+v, backup %+v, copy %v", status.Drills, status.Backup, status.Node.SealCopyChecked)
	}
	f.p.Nodectl(f.p.Nodes[0], "seal", "check", f.path("node-1.seal"))
	backups, err := filepath.Glob(f.path("D/backups/*.backup"))
	if err != nil || len(backups) == 0 {
		t.Fatalf("no scheduled backup: %v", err)
	}
	f.p.Nodectl(nil, "--cluster", f.firstOperators, "cluster", "backup", "inspect", backups[0])
}

// oldAnswers is what the released version said of the rule and of the limits.
type oldAnswers struct {
	Rule    api.KeyRule `json:"key rule show released/ruled"`
	Clients api.Clients `json:"client list"`
}

func (f *oldFeatures) same(t *testing.T) {
	var was, is oldAnswers
	f.json("answers.json", &was)
	f.p.Eventually("all nodes have pinned the same rule", func(context.Context) error {
		is = oldAnswers{}
		if f.ask(t, "key rule show released/ruled", &is.Rule); !reflect.DeepEqual(is.Rule, was.Rule) {
			return fmt.Errorf("it is %+v, and was %+v", is.Rule, was.Rule)
		}
		return nil
	})
	f.ask(t, "client list", &is.Clients)
	limits := func(a oldAnswers) []api.Limit {
		for i := range a.Clients.Clients[0].Limits {
			a.Clients.Clients[0].Limits[i].Used = 0 // uses expire
		}
		return a.Clients.Clients[0].Limits
	}
	if !reflect.DeepEqual(limits(is), limits(was)) {
		t.Errorf("the limits are %+v, and were %+v", limits(is), limits(was))
	}
}

// sign signs a text as the client app, and returns the command's messages if it writes no signature.
func (f *oldFeatures) sign(t *testing.T, key, text string) string {
	in := filepath.Join(t.TempDir(), "in")
	if err := os.WriteFile(in, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	_, _, said := f.p.Try(nil, "--key", f.path("app.pem"), "key", "sign", key, "--in", in, "--out", in+".sig", "--no-wait")
	if _, err := os.Stat(in + ".sig"); err != nil {
		return said
	}
	return ""
}

// counted tries the approval and the rate while they last: a day, and a year. The tests of the
// packages approval and limit read their files at any date.
func (f *oldFeatures) counted(t *testing.T) {
	var last struct{ At time.Time }
	if err := json.NewDecoder(bytes.NewReader(f.unsent)).Decode(&last); err != nil {
		t.Fatal(err)
	}
	age := time.Since(last.At)
	if said := f.sign(t, "released/ecdsa-p384", "third"); age < 365*24*time.Hour && !strings.Contains(said, "limit") {
		t.Errorf("a third use at a rate of two: %q", said)
	}
	// It is tried at any age, so that no approved use is left for the next part.
	if said := f.sign(t, "released/ruled", "second"); age < 23*time.Hour && said != "" {
		t.Errorf("the second of two approved uses: %s", said)
	}
}

func (f *oldFeatures) ruled(t *testing.T) {
	for _, approver := range []string{f.p.Path("alice.pem"), f.path("bob.pem")} {
		refusal := f.sign(t, "released/ruled", "third")
		var waiting api.Ceremonies
		output := f.p.Nodectl(nil, "--key", approver, "ceremony", "list", "--mine", "-o", "json")
		must(t, json.Unmarshal([]byte(output), &waiting))
		i := slices.IndexFunc(waiting.Ceremonies, func(c api.Ceremony) bool { return strings.Contains(refusal, c.ID) })
		if i < 0 {
			t.Fatalf("it does not wait for %s: %s\n%s", filepath.Base(approver), refusal, output)
		}
		f.p.Nodectl(nil, "--key", approver, "approve", waiting.Ceremonies[i].ID, "--yes")
	}
	if said := f.sign(t, "released/ruled", "third"); said != "" {
		t.Error(said)
	}
}

// sinks checks that the webhook gets what it lacked and nothing that it had, and that the records of
// both versions are one chain.
func (f *oldFeatures) sinks(t *testing.T) {
	f.p.Nodectl(nil, "--addr", f.p.Nodes[0].Addr, "key", "create", "released/sent-today", "--type", "ed25519")
	var received []byte
	f.p.Eventually("the webhook has all records", func(context.Context) error {
		f.mu.Lock()
		defer f.mu.Unlock()
		if received = f.received; !bytes.Contains(received, f.unsent) || !bytes.Contains(received, []byte("released/sent-today")) {
			return errors.New("it has only " + string(received))
		}
		return nil
	})
	if bytes.Contains(received, []byte(`"seq":1,"index"`)) {
		t.Error("the webhook gets the changes again from the first one")
	}
	if err := os.WriteFile(f.path("received.jsonl"), received, 0o600); err != nil {
		t.Fatal(err)
	}
	f.p.Nodectl(nil, "audit", "verify", "--from-start", f.path("webhook.jsonl"), f.path("received.jsonl"))
	f.p.Nodectl(nil, "audit", "verify", "--from-start", f.path("D/audit.jsonl"))
}

// oldCiphertexts runs under the agent, in the folder of what the released one made.
const oldCiphertexts = `
transit() { curl --silent --show-error --fail-with-body \
	--header "X-Vault-Request: true" --header "X-Vault-Token: $token" --data "@$2" "$VAULT_ADDR/v1/released/$1"; }
for file in decrypt.*.json; do transit "decrypt/$(echo $file | cut -d . -f 2)" $file | grep -F "\"$(base64 < ../plain)\""; done
for file in verify.*.json; do transit "verify/$(echo $file | cut -d . -f 2)" $file | grep '"valid": *true'; done

kms() { curl --silent --show-error --fail --http2-prior-knowledge --unix-socket "$HOME/kms" \
	--header 'Content-Type: application/grpc' --data-binary @- --dump-header headers "http://localhost/v2.KeyManagementService/$1"; }
nodectl key disable released/etcd@2
printf '\0\0\0\0\0' | kms Status
grep -F 'released/etcd@2 is disabled' headers # the state keeps it from going back to version 1
nodectl key enable released/etcd@2
kms Decrypt < kms.decrypt | grep -ac 'old plaintext$'

age --decrypt --identity identity.txt plain.age | cmp - ../plain

pkcs11-tool --module /usr/lib/*/pkcs11/p11-kit-client.so --list-objects --type pubkey | grep -E '^ *(EC_POINT|label|ID):' > objects.now
diff pkcs11.objects objects.now | { ! grep '^<'; }
`

func (f *oldFeatures) agent(t *testing.T) {
	if err := os.WriteFile(f.path("agent/check"), []byte(oldCiphertexts), 0o600); err != nil {
		t.Fatal(err)
	}
	newPrograms(t, f.p).run(t, "cd "+f.path("agent")+`
		token=$(cat state/vault-token) nodectl agent --dir "$HOME" --state "$PWD/state" --kms-key released/etcd --listen 127.0.0.1:0 -- bash -eux check`,
		func(string) {})
}
