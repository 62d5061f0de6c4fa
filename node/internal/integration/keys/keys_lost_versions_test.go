package keys_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// history is a cluster of three that is restored from its backups.
type history struct {
	*nodetest.Cluster
	t *testing.T
}

func withHistory(t *testing.T, test func(*testing.T, history)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test(t, history{nodetest.StartWith(t, 3, nodetest.Options{Dir: t.TempDir()}), t})
	})
}

func (h history) must(_ any, err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

// operator returns a client with an operator's key.
func (h history) operator() *client.Client {
	return clustertest.Dial(h.Cluster, h.Operators[0], h.Members...)
}

func (h history) create(name string, keyType hsm.KeyType) {
	h.t.Helper()
	h.must(h.Leader().CreateKey(h.t.Context(), node.KeySpec{Name: name, Type: keyType, Copies: 3}))
}

func (h history) rotate(name string) {
	h.t.Helper()
	clustertest.WithApprovals(h.Cluster, func() error {
		_, err := h.Leader().Client().KeyRotate(h.t.Context(), api.KeyRequest{Key: name})
		return err
	})
}

// rotateAbove rotates a key, and returns the new version's number, which must be above used.
func (h history) rotateAbove(name string, used uint64) uint64 {
	h.t.Helper()
	h.rotate(name)
	key, _ := h.Leader().View().Key(name)
	if key.Newest <= used {
		h.t.Errorf("the rotation of %s has taken the number %d", name, key.Newest)
	}
	return key.Newest
}

func (h history) setRule(name string) {
	h.t.Helper()
	opened, err := clustertest.OpenKeyRule(h.t.Context(), h.Leader().Node, name, 1, nil, node.CeremonyOptions{})
	h.must(nil, err)
	h.Approve(opened.ID, 1)
}

func (h history) seal(ref string) []byte {
	h.t.Helper()
	sealed, err := h.operator().Encrypt(h.t.Context(), ref, []byte(ref), nil)
	h.must(nil, err)
	return sealed.Ciphertext
}

func (h history) opens(ref string, ciphertext []byte) {
	h.t.Helper()
	time.Sleep(time.Second)
	for _, m := range h.Members {
		if _, err := m.Decrypt(h.t.Context(), ref, ciphertext, nil); err != nil {
			h.t.Errorf("%s at %s: %v", ref, m.Name, err)
		}
	}
}

func (h history) numbers(name string, want ...uint64) {
	h.t.Helper()
	time.Sleep(time.Second)
	view := h.Leader().View()
	var got []uint64
	if key, ok := view.Key(name); ok {
		for v := range view.Versions(key.ID) {
			got = append(got, v.N)
		}
	}
	if !slices.Equal(got, want) {
		h.t.Errorf("%s has the versions %v, want %v", name, got, want)
	}
}

func (h history) backup() []byte { return clustertest.Backup(h.t, h.Cluster) }

// restore loses all logs and the nodes' own backups, and restores a backup.
func (h history) restore(backup []byte) {
	h.t.Helper()
	time.Sleep(10 * time.Second)
	h.CrashAll()
	for _, m := range h.Members {
		h.must(nil, os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
		h.must(nil, os.RemoveAll(filepath.Join(m.Config.Dir, "backups")))
	}
	clustertest.RestoreAll(h.t, h.Cluster, h.Members, backup, operator.Restore{AcceptLoss: true})
}

func (h history) aside(m *nodetest.Member) []device.QuarantinedObject {
	h.t.Helper()
	time.Sleep(5 * time.Second)
	d, err := m.Node.Device(h.t.Context())
	h.must(nil, err)
	return d.Objects.Quarantined
}

// adopt adopts the object whose label is the end of was.
func (h history) adopt(m *nodetest.Member, was, as string) error {
	h.t.Helper()
	for _, o := range h.aside(m) {
		if strings.HasSuffix(was, o.Label) {
			_, err := clustertest.KeysOf(m.Node).Adopt(h.t.Context(), clustertest.Self(m.Node), o.Slot, as)
			return err
		}
	}
	h.t.Fatalf("%s does not keep %s aside", m.Name, was)
	return nil
}

func (h history) deleteAside() {
	h.t.Helper()
	for _, m := range h.Members {
		for _, o := range h.aside(m) {
			h.must(nil, clustertest.KeysOf(m.Node).DeleteQuarantined(h.t.Context(), clustertest.Self(m.Node), o.Slot))
		}
	}
}

func TestAdoptionReturnsVersionsToTheirKeys(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		long := strings.Repeat("long/", 20) + "k"
		h.create("old", hsm.AES256)
		b := h.backup()
		h.create("new", hsm.AES256)
		h.create(long, hsm.AES256)
		sealed := map[string][]byte{long + "@1": h.seal(long), "new@1": h.seal("new")}
		for n := 2; n <= 3; n++ {
			for _, name := range []string{"old", "new"} {
				h.rotate(name)
				sealed[fmt.Sprintf("%s@%d", name, n)] = h.seal(name)
			}
		}
		h.restore(b)
		a, other := h.Members[0], h.Members[1]
		if err := h.adopt(a, "old@2", "old@3"); !errors.Is(err, fsm.BadRequest) {
			t.Errorf("under another number: %v", err)
		}
		if err := h.adopt(a, long+"@1", ""); !errors.Is(err, fsm.BadRequest) {
			t.Errorf("by a label that is cut off: %v", err)
		}
		for _, step := range [][2]string{{"old@3", ""}, {"new@2", "new"}, {"old@2", "old@2"}, {"new@3", ""}, {"new@1", ""}, {long + "@1", long}} {
			h.must(nil, h.adopt(a, step[0], step[1]))
			h.must(nil, h.adopt(other, step[0], step[1]))
		}
		for ref, ciphertext := range sealed {
			if !strings.HasPrefix(ref, "old@") { // a wholly lost key returns disabled
				h.must(nil, clustertest.ErrOf(a.Client().KeyEnable(t.Context(), api.KeyRequest{Key: ref})))
			}
			h.opens(ref, ciphertext)
		}
		if left := h.aside(other); len(left) > 0 {
			t.Errorf("copies of adopted versions stay: %v", left)
		}
		h.numbers("new", 1, 2, 3, h.rotateAbove("new", 3))
	})
}

func TestAnAdoptedVersionKeepsItsRule(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		h.create("vault", hsm.AES256)
		b := h.backup()
		h.setRule("vault")
		h.setRule("root")
		h.create("root", hsm.ECDSAP256)
		h.rotate("vault")
		sealed := h.seal("vault")
		h.rotate("vault")
		h.restore(b)
		for _, was := range []string{"vault@3", "vault@2", "root@1"} {
			if err := h.adopt(h.Members[0], was, "free"); !errors.Is(err, fsm.NotAllowed) {
				t.Errorf("%s under another name: %v", was, err)
			}
			h.must(nil, h.adopt(h.Members[0], was, ""))
		}
		h.numbers("free")
		var rules api.KeyRules
		h.must(h.operator().Do(t.Context(), api.KeyRuleList, api.KeyRuleQuery{Key: "vault"}, &rules))
		if len(rules.Rules) != 1 || len(rules.Rules[0].Pinned) != 3 {
			t.Errorf("the rule is not pinned with all versions: %+v", rules)
		}
		h.Add()
		virtualtime.Sleep(5 * time.Second)
		for _, m := range h.Members {
			if _, err := m.Decrypt(t.Context(), "vault@2", sealed, nil); !errors.Is(err, &api.Error{Code: api.CodeUnapproved}) {
				t.Errorf("%s does not ask for approvals: %v", m.Name, err)
			}
		}
	})
}

// The rule is set when the first version has no wrapped key any more. The restore brings that back.
func TestARuleCoversWhatARestoreBringsBack(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		h.create("vault", hsm.AES256)
		h.rotate("vault")
		b := h.backup()
		h.must(nil, clustertest.DeleteAfter(t.Context(), h.Leader().Node, "vault@1", time.Second))
		h.Eventually("it is destroyed", func() bool { return !clustertest.FirstVersion(h.Leader(), "vault").State.Live() })
		h.setRule("vault")
		h.restore(b)
		virtualtime.Sleep(5 * time.Second)
		var rules api.KeyRules
		h.must(h.operator().Do(t.Context(), api.KeyRuleList, api.KeyRuleQuery{Key: "vault"}, &rules))
		if !clustertest.FirstVersion(h.Leader(), "vault").State.Live() || len(rules.Rules) != 1 || len(rules.Rules[0].Pinned) != 3 {
			t.Errorf("the rule is not pinned with the restored version: %+v", rules)
		}
	})
}

// The member was away when the rule was set, and the others have yet to put it back.
func TestAnAdoptionAsksTheOthersForARule(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for label, name := range map[string]string{"whole": "root", "cut off": strings.Repeat("long/", 20) + "root"} {
		t.Run(label, func(t *testing.T) {
			eachRollback(t, func(t *testing.T, r ruled, backUp func() func()) {
				h := history(r)
				rollBack := backUp()
				h.create(name, hsm.ECDSAP256)
				away := h.Follower()
				away.Crash()
				h.setRule(name)
				rollBack()
				h.Eventually("the adoption is refused for the rule", func() bool {
					d, err := away.Node.Device(t.Context())
					if err != nil || len(d.Objects.Quarantined) == 0 {
						return false
					}
					if _, err = clustertest.KeysOf(away.Node).Adopt(t.Context(), clustertest.Self(away.Node), d.Objects.Quarantined[0].Slot,
						"free"); err == nil {
						t.Fatal("the key is adopted without its rule")
					}
					return errors.Is(err, fsm.NotAllowed)
				})
			})
		})
	}
}

func TestLostNamesAndNumbersAreNotGivenAgain(t *testing.T) {
	testtier.Long(t)
	eachRollback(t, func(t *testing.T, r ruled, backUp func() func()) {
		h := history(r)
		h.create("k", hsm.AES256)
		rollBack := backUp()
		h.rotate("k")
		sealed := h.seal("k")
		h.create("later", hsm.Ed25519)
		rollBack()
		h.numbers("k", 1, h.rotateAbove("k", 2))
		if _, err := h.Leader().CreateKey(t.Context(), node.KeySpec{Name: "later", Type: hsm.Ed25519}); !errors.Is(err, fsm.WrongState) {
			t.Errorf("a lost name: %v", err)
		}
		h.must(nil, h.adopt(h.Members[2], "k@2", ""))
		h.opens("k@2", sealed)
		h.deleteAside()
		h.create("later", hsm.Ed25519)
	})
}

// A rotation skips the lost numbers, but a new key of the same name starts at 1.
func TestALostVersionWhoseNumberIsTaken(t *testing.T) {
	testtier.Long(t)
	eachRollback(t, func(t *testing.T, r ruled, backUp func() func()) {
		h := history(r)
		rollBack := backUp()
		h.create("k", hsm.AES256)
		sealed := h.seal("k")
		rollBack()
		away := h.Follower()
		for _, m := range h.Members {
			if m != away {
				h.must(nil, clustertest.KeysOf(m.Node).DeleteQuarantined(t.Context(), clustertest.Self(m.Node), h.aside(m)[0].Slot))
			}
		}
		away.Crash()
		h.must(h.Leader().CreateKey(t.Context(), node.KeySpec{Name: "other", Type: hsm.AES256}))
		var starting sync.WaitGroup
		starting.Go(func() { time.Sleep(3 * time.Second); away.Start() }) // the key wants three copies
		h.create("k", hsm.AES256)
		starting.Wait()
		if err := h.adopt(away, "k@1", ""); !errors.Is(err, fsm.Exists) {
			t.Errorf("under a number that is taken: %v", err)
		}
		h.must(nil, h.adopt(away, "k@1", "k@2"))
		h.opens("k@2", sealed)
	})
}

func TestARepeatedAdoptionWaitsForItsRecord(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		b := h.backup()
		h.create("k", hsm.AES256)
		m, folder := h.Members[0], t.TempDir()
		m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + filepath.Join(folder, "audit"), Required: true}}
		h.restore(b)
		h.aside(m)
		h.must(nil, os.RemoveAll(folder))
		h.must(nil, h.adopt(h.Members[1], "k@1", ""))
		if err := h.adopt(m, "k@1", ""); !errors.Is(err, node.ErrAuditSink) {
			t.Errorf("while the sink lacks the record: %v", err)
		}
	})
}

func TestRotationsAtOnceLabelTheirObjects(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		h.create("k", hsm.AES256)
		b := h.backup()
		var all sync.WaitGroup
		for _, m := range h.Members {
			all.Go(func() {
				if _, err := m.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		h.restore(b)
		for _, m := range h.Members {
			for _, was := range []string{"k@2", "k@3", "k@4"} {
				h.must(nil, h.adopt(m, was, ""))
			}
		}
	})
}

func TestAnImportedBackupKeepsNumbers(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		ctx := t.Context()
		empty := h.backup()
		h.setRule("ruled")
		for _, name := range []string{"gone", "k", "ruled"} {
			h.create(name, hsm.AES256)
		}
		h.rotate("k")
		sealed := h.seal("k")
		h.rotate("k")
		h.rotate("k")
		for ref, after := range map[string]time.Duration{"gone": time.Millisecond, "k@1": time.Millisecond, "k@3": time.Hour, "k@4": time.Millisecond} {
			h.must(nil, clustertest.DeleteAfter(ctx, h.Leader().Node, ref, after))
		}
		virtualtime.Sleep(2 * time.Minute)
		full := h.backup()
		h.restore(empty) // a cluster with the same DKEK, and without the keys
		h.deleteAside()

		operator := keybackuptest.Through(h.operator())
		noRules := func(ctx context.Context, route string, request, response any) error {
			if route == api.KeyRuleList {
				return nil
			}
			return operator(ctx, route, request, response)
		}
		report, err := keybackuptest.Import(ctx, noRules, full, keybackup.Options{})
		if said := fmt.Sprint(report.LeftOut); !errors.Is(err, keybackup.ErrNeedsRule) || report.Imported != 2 || len(report.LeftOut) != 4 ||
			!strings.Contains(said, "gone:") || !strings.Contains(said, "k@4:") || !strings.Contains(said, "ruled:") ||
			!strings.Contains(fmt.Sprint(report.Notes), "k@3:") {
			t.Fatalf("%+v, %v", report, err)
		}
		renamed := keybackup.Options{Names: []string{"ruled"}, As: "unruled"}
		if _, err := keybackuptest.Import(ctx, operator, full, renamed); !errors.Is(err, keybackup.ErrNeedsRule) {
			t.Errorf("under a name without a rule: %v", err)
		}
		h.numbers("ruled")
		h.opens("k@2", sealed)
		if _, err := h.operator().Encrypt(ctx, "k@3", []byte("a"), nil); err == nil {
			t.Error("a version that waited for its deletion is enabled")
		}
		if report, err := keybackuptest.Import(ctx, operator, full, keybackup.Options{}); err != nil || report.Imported != 1 || report.Here != 2 {
			t.Errorf("with a rule: %+v, %v", report, err)
		}
		h.numbers("k", 2, 3, h.rotateAbove("k", 4))
	})
}

// A key that had a rule is imported without one if the operator says so, and then needs no approvals.
func TestABackupIsImportedWithoutRules(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		empty := h.backup()
		h.create("ruled", hsm.AES256)
		sealed := h.seal("ruled")
		h.setRule("ruled")
		full := h.backup()
		h.CrashAll()
		for _, m := range h.Members { // a new cluster has no pins of rules
			h.must(nil, os.RemoveAll(filepath.Join(m.Config.Dir, "rules")))
		}
		h.restore(empty)
		h.deleteAside()
		operator := keybackuptest.Through(h.operator())
		if _, err := keybackuptest.Import(t.Context(), operator, full, keybackup.Options{}); !errors.Is(err, keybackup.ErrNeedsRule) {
			t.Fatalf("a key with a rule: %v", err)
		}
		h.must(keybackuptest.Import(t.Context(), keybackuptest.Through(h.operator()), full, keybackup.Options{WithoutRules: true}))
		h.opens("ruled", sealed)
	})
}

// A request that is repeated after a restore creates a second key with the same request ID in its tag.
func TestDestroyingARepeatedKeySparesTheQuarantinedOne(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		backup := h.backup()
		spec := node.KeySpec{Name: "k", Type: hsm.AES256, Copies: 3, RequestID: clustertest.RequestID(1)}
		h.must(h.Leader().CreateKey(t.Context(), spec))
		ciphertext := h.seal("k")
		h.restore(backup)
		virtualtime.Sleep(time.Minute)
		spec.Name = "second" // the name k is refused while a reachable node has it in quarantine
		h.must(h.Leader().CreateKey(t.Context(), spec))
		h.Members[0].Close() // after a restart, a node classifies its device's objects again
		h.Members[0].Start()
		h.must(nil, clustertest.DeleteAfter(t.Context(), h.Leader().Node, "second", time.Millisecond))
		virtualtime.Sleep(time.Minute)

		if state := clustertest.FirstVersion(h.Leader(), "second").State; state != fsm.Destroyed {
			t.Errorf("the second key is %s, want destroyed", state)
		}
		for _, m := range h.Members {
			if quarantined := h.aside(m); len(quarantined) != 1 {
				t.Fatalf("%s has %d quarantined objects, want the first key", m.Name, len(quarantined))
			}
		}
		h.must(nil, h.adopt(h.Members[0], "k@1", "rescued"))
		h.must(nil, clustertest.ErrOf(h.Leader().Client().KeyEnable(t.Context(), api.KeyRequest{Key: "rescued"})))
		h.opens("rescued", ciphertext)
	})
}
