package keys_test

import (
	"crypto"
	"crypto/ed25519"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The node whose device does a use logs it; Raft does not. Refused callers are logged
// too, but never the input.
func TestUsesAreLogged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.UsageLog{T: t}
		f := clustertest.Start(t, 1, nodetest.Options{Logger: log.Logger(slog.LevelInfo)})
		m, ctx := f.Members[0], t.Context()
		key := f.Create(m, "app/k", hsm.ECDSAP256)
		bob := clustertest.AddUser(f, "bob", []string{"app/"}, fsm.Sign|fsm.Random)
		started := time.Now().Truncate(time.Millisecond)
		use := func(caller local.Caller, key string, verb fsm.Verbs) {
			clustertest.UseAs(ctx, m.Node, caller, keys.Operation{Key: key, Verb: verb, Input: clustertest.Digest[:], Hash: crypto.SHA256})
			time.Sleep(time.Millisecond)
		}
		for range 3 {
			if _, err := key.Sign(nil, clustertest.Digest[:], crypto.SHA256); err != nil {
				t.Fatal(err)
			}
			virtualtime.Sleep(time.Millisecond)
		}
		use(bob, "app/k", fsm.Sign)
		use(bob, "app/k@1", fsm.Sign)
		use(bob, "app/k", fsm.Verify)
		use(bob, "other@4", fsm.Sign)
		use(bob, "planted input", fsm.Sign)
		use(clustertest.Self(m.Node), "never-made", fsm.Sign)
		use(local.Caller{Kind: local.CallerSocket}, "app/k", fsm.Sign)
		if _, err := m.Client().Random(ctx, 8); err != nil {
			t.Fatal(err)
		}
		log.Want()
		virtualtime.Sleep(11 * time.Second)
		lines := log.All("key uses")
		if len(lines) == 0 || lines[0].First.Before(started) || lines[0].Last.Sub(lines[0].First) != 2*time.Millisecond ||
			lines[0].Last.After(started.Add(time.Second)) {
			t.Errorf("first and last: %+v, began %v", lines, started)
		}
		if len(lines) > 1 && lines[1].Fingerprint != bob.Fingerprint.String() {
			t.Errorf("the line does not distinguish bob from others with his name: %+v", lines[1])
		}
		if text := string(log.Bytes()); strings.Contains(text, "planted") || strings.Contains(text, string(clustertest.Digest[:4])) {
			t.Error("the log has the input")
		}
		log.Want(
			"this program node-0 app/k@1 sign ok x3", "client bob app/k@1 sign ok x2", "client bob app/k verify not_allowed x1",
			"client bob other@4 sign not_allowed x1", "client bob (not a name) sign not_allowed x1",
			"this program node-0 never-made sign not_found x1", "local administrator app/k sign forbidden x1",
			"this program node-0 random ok x1")

		virtualtime.Sleep(time.Minute)
		log.Want()
		use(bob, "app/k", fsm.Sign)
		m.Close()
		log.Want("client bob app/k@1 sign ok x1")
	})
}

// A use is in one log, under the name of the original caller: that of the node whose
// device did it, or that of the node which refused it. If no device was reached, it is in
// the log of the node that was asked.
func TestAForwardedUseIsLoggedWhereItIsDone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.UsageLog{T: t}
		f := clustertest.Start(t, 3, nodetest.Options{Policy: fsm.Policy{Copies: 3}, Logger: log.Logger(slog.LevelInfo)})
		m, ctx := f.Follower(), t.Context()
		f.Create(f.Leader(), "app/k", hsm.AES256)
		bob := clustertest.AddUser(f, "bob", []string{"app/"}, fsm.Decrypt|fsm.MAC|fsm.Random)
		f.Eventually("bob is known", func() bool { _, err := clustertest.CallerOf(m.Node, bob.Fingerprint); return err == nil })
		gone := hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}}
		m.Device.Plan(gone)
		if used, err := clustertest.UseAs(ctx, m.Node, bob, keys.Operation{Key: "app/k", Verb: fsm.MAC, Input: clustertest.Digest[:]}); err != nil ||
			used.Node == m.ID() {
			t.Fatalf("%+v, %v", used, err)
		}
		virtualtime.Sleep(time.Millisecond)
		if _, err := clustertest.UseAs(ctx, m.Node, bob, keys.Operation{Key: "app/k", Verb: fsm.Decrypt, Input: make([]byte, 40)}); err == nil {
			t.Fatal("it decrypts zeros")
		}
		if _, err := m.Client().Random(ctx, 8); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(11 * time.Second)
		lines := log.All("key uses")
		counts := map[string]int{}
		for _, u := range lines {
			counts[u.String()]++
			if u.Member == m.Name {
				t.Errorf("it is logged by the node that was asked: %s", u)
			}
		}
		for _, want := range []string{
			"client bob app/k@1 mac ok via " + m.Name + " x1", "client bob app/k@1 decrypt decryption_failed via " + m.Name + " x1",
			"member " + m.Name + " random ok x1",
		} {
			if counts[want] != 1 || len(lines) != 3 {
				t.Errorf("%d times %s, in %v", counts[want], want, counts)
			}
		}

		log.Buffer.Reset()
		for _, other := range f.Members {
			other.Device.Plan(gone)
		}
		if _, err := clustertest.UseAs(ctx, m.Node, bob, keys.Operation{Key: "app/k", Verb: fsm.MAC, Input: clustertest.Digest[:]}); err == nil {
			t.Fatal("the use succeeded without a device")
		}
		virtualtime.Sleep(11 * time.Second)
		if lines := log.All("key uses"); len(lines) != 1 || lines[0].Member != m.Name {
			t.Errorf("no device was reached: %v", lines)
		}
		log.Want("client bob app/k@1 mac unavailable x1")
	})
}

// A member that claims to ask for one of a key's clients is sent on to other nodes. It may be lying, so the log and
// the sinks of the node that refused it must show the attempt.
func TestARefusedForwardedUseIsLoggedAndRecorded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log, folder := &clustertest.UsageLog{T: t}, t.TempDir()
		f := clustertest.Start(t, 3, nodetest.Options{Logger: log.Logger(slog.LevelInfo), Configure: func(m *nodetest.Member) {
			m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + filepath.Join(folder, m.Name), Required: true}}
		}})
		asking, refusing := f.Leader(), f.Follower()
		f.Create(asking, "k", hsm.ECDSAP256)
		alice := clustertest.AddUser(f, "alice", []string{"k"}, fsm.Sign)
		setPolicy(f.Cluster, fsm.KeyPolicyEdit{Clients: []dkek.Fingerprint{alice.Fingerprint}})
		if clustertest.ForgeUse(t.Context(), asking.Node, refusing.ID(), alice.Fingerprint, "k", clustertest.Digest[:]) == nil {
			t.Fatal("the use was not refused")
		}
		content, err := os.ReadFile(filepath.Join(folder, refusing.Name))
		clustertest.Must(t, err)
		var recorded []string
		for r := range auditlog.ParseLine(content) {
			if r.Via != "" {
				recorded = append(recorded, fmt.Sprint(r.Name, " ", r.Outcome, " via ", r.Via))
			}
		}
		if want := []string{"alice forbidden via " + asking.Name}; !slices.Equal(recorded, want) {
			t.Errorf("the sink has %q, want %q", recorded, want)
		}
		refusing.Close()
		log.Want("client alice k sign forbidden via " + asking.Name + " x1")
	})
}

// A caller that asks for endless different names fills neither the log nor the memory,
// and does not hide the uses of others.
func TestTheUseLogIsBounded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.UsageLog{T: t}
		f := clustertest.Start(t, 1, nodetest.Options{Logger: log.Logger(slog.LevelInfo)})
		m := f.Members[0]
		key := f.Create(m, "k", hsm.Ed25519)
		var asking sync.WaitGroup // one after the other, the refusals would take longer than the log's interval
		for i := range 1000 {
			asking.Go(func() {
				clustertest.Use(t.Context(), m.Node, keys.Operation{Key: fmt.Sprintf("none-%d", i), Verb: fsm.Sign})
			})
		}
		asking.Wait()
		if _, err := key.Sign(nil, []byte("text"), crypto.Hash(0)); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(11 * time.Second)
		lines := log.All("key uses")
		others, total, done := 0, 0, 0
		for _, u := range lines {
			total += u.Count
			if u.Caller == "others" && u.Outcome == "several" {
				others++
			}
			if u.String() == "this program node-0 k@1 sign ok x1" {
				done++
			}
		}
		if len(lines) > 102 || others != 1 || total != 1001 || done != 1 {
			t.Errorf("%d lines for %d uses, %d of others, %d of what was done", len(lines), total, others, done)
		}
	})
}

func TestEachUseIsLoggedAtDebug(t *testing.T) {
	t.Parallel()
	for level, want := range map[slog.Level]int{slog.LevelDebug: 2, slog.LevelInfo: 0} {
		synctest.Test(t, func(t *testing.T) {
			log := &clustertest.UsageLog{T: t}
			f := clustertest.Start(t, 1, nodetest.Options{Logger: log.Logger(level)})
			key := f.Create(f.Members[0], "k", hsm.Ed25519)
			for range 2 {
				if _, err := key.Sign(nil, []byte("text"), crypto.Hash(0)); err != nil {
					t.Fatal(err)
				}
			}
			lines := log.All("key use")
			if len(lines) != want || want > 0 && lines[0].String() != "this program node-0 k@1 sign ok x0" {
				t.Errorf("at %v: %v", level, lines)
			}
		})
	}
}

// A caller that may not use keys at all is refused before it names a key.
func TestCallersWithoutTheRightAreLogged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.UsageLog{T: t}
		c := nodetest.StartWith(t, 1, nodetest.Options{Logger: log.Logger(slog.LevelInfo)})
		m := c.Members[0]
		var keys []ed25519.PrivateKey
		for range 2 {
			_, private, err := ed25519.GenerateKey(nil)
			if err != nil {
				t.Fatal(err)
			}
			keys = append(keys, private)
		}
		der, err := x509.MarshalPKIXPublicKey(keys[0].Public())
		if err != nil {
			t.Fatal(err)
		}
		auditor := &fsm.ClientAdd{Name: "auditor", Fingerprint: fsm.FingerprintOf(der), Role: fsm.RoleAuditor}
		if err := m.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), auditor); err != nil {
			t.Fatal(err)
		}
		for _, private := range keys {
			if r := clustertest.NewBrowser(t, c, private).Post(m, "/v1/key/sign", api.SignRequest{Key: "k"}); r.APIError().Code != api.CodeForbidden {
				t.Errorf("%s", r.Body)
			}
			virtualtime.Sleep(time.Millisecond)
		}
		clustertest.NewBrowser(t, c, nil).Get(m, "/v1/random?bytes=8")
		clustertest.NewBrowser(t, c, keys[0]).Get(m, "/v1/keys")
		virtualtime.Sleep(11 * time.Second)
		log.Want("client auditor sign forbidden x1", "nobody sign forbidden x1", "nobody random unauthenticated x1")
	})
}
