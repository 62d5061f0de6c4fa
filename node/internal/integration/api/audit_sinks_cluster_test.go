package api_test

import (
	"bytes"
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// fileSink is a member's required sink.
type fileSink struct {
	t    testing.TB
	path string
}

// withSink restarts a member with a required sink.
func withSink(f *clustertest.Fixture, m *nodetest.Member) fileSink {
	s := fileSink{f.T, filepath.Join(f.T.TempDir(), "audit.jsonl")}
	f.T.Cleanup(func() { f.CrashAll(m) }) // before the folder is removed: the node would make the file again
	m.Close()
	m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + s.path, Required: true}}
	m.Start()
	f.Eventually("it is ready", func() bool { return m.Ready() == nil || errors.Is(m.Ready(), node.ErrDeviceBlank) })
	time.Sleep(5 * time.Second) // it has reported its device
	return s
}

// fail takes the sink's folder away until the returned function is called.
func (s fileSink) fail() (mend func()) {
	folder := filepath.Dir(s.path)
	if err := os.Rename(folder, folder+"-away"); err != nil {
		s.t.Fatal(err)
	}
	return func() {
		os.Rename(folder+"-away", folder)
		time.Sleep(3 * time.Second)
	}
}

// has reports whether the file has a record with these words.
func (s fileSink) has(words string) bool {
	content, _ := os.ReadFile(s.path)
	for r := range auditlog.ParseLine(content) {
		if strings.Join(strings.Fields(fmt.Sprintln(r.Action, r.Target, r.Name, r.Outcome, prefixed("via=", r.Via), prefixed("device=", r.Device))),
			" ") == words {
			return true
		}
	}
	return false
}

func prefixed(prefix, text string) string {
	if text == "" {
		return ""
	}
	return prefix + text
}

func verifySinks(t *testing.T, sinks ...fileSink) {
	t.Helper()
	var v auditlog.Verifier
	for _, s := range sinks {
		content, err := os.ReadFile(s.path)
		if err = errors.Join(err, v.Read(s.path, bytes.NewReader(content))); err != nil {
			t.Fatal(err)
		}
	}
	if r := v.Report(auditlog.Expectations{FromStart: true}); r.ProblemCount > 0 || len(r.Chains) != 1+len(sinks) {
		t.Errorf("%+v", r)
	}
}

// A node gives no result without its record. While its required sink fails it refuses uses and changes,
// says so, and stays a member.
func TestNoOperationWithoutItsRecord(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{Policy: fsm.Policy{Copies: 2}})
		m, other, ctx := f.Members[1], f.Members[0], t.Context()
		sink, b := withSink(f, m), clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		key := f.Create(m, "k", hsm.ECDSAP256)
		sign := func() ([]byte, error) { return key.Sign(nil, clustertest.Digest[:], crypto.SHA256) }
		if _, err := sign(); err != nil || !sink.has("key.create k") || !sink.has("key.sign k@1 "+m.Name+" ok") {
			t.Fatalf("a record is missing: %v", err)
		}
		clustertest.Use(ctx, m.Node, keys.Operation{Key: "planted input", Verb: fsm.Sign})
		if !sink.has("key.sign (not a name) " + m.Name + " bad_request") {
			t.Error("a refusal has no record")
		}

		// The operation that meets the failure gets no result.
		mend := sink.fail()
		if signature, err := sign(); signature != nil || !errors.Is(err, node.ErrAuditSink) {
			t.Errorf("signed without a record: %v", err)
		}
		mend()
		mend = sink.fail()
		if random, err := m.Client().Random(ctx, 8); random != nil || !errors.Is(err, node.ErrAuditSink) {
			t.Errorf("random bytes without a record: %v", err)
		}
		mend()
		mend = sink.fail()
		spec := node.KeySpec{Name: "unknown", Type: hsm.AES256, RequestID: node.RequestID{1}}
		for range 2 {
			if _, err := m.CreateKey(ctx, spec); !errors.Is(err, node.ErrOutcomeUnknown) || !errors.Is(err, node.ErrAuditSink) {
				t.Errorf("a key is acknowledged without a record: %v", err)
			}
		}
		mend()
		if _, err := m.CreateKey(ctx, spec); err != nil || !sink.has("key.create unknown") {
			t.Errorf("the repeated request: %v", err)
		}
		mend = sink.fail()
		propose := func(name string) error {
			return m.ProposeAs(ctx, f.Operators[0].Public().Fingerprint(),
				&fsm.ClientAdd{Name: name, Fingerprint: fsm.FingerprintOf([]byte(name)), Role: fsm.RoleAuditor})
		}
		if err := propose("first"); !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Errorf("a change is acknowledged without a record: %v", err)
		}

		// Later ones are refused.
		if err := propose("second"); !errors.Is(err, node.ErrNotAppended) || !errors.Is(err, node.ErrAuditSink) {
			t.Errorf("a change is not refused: %v", err)
		}
		if _, err := key.Sign(nil, make([]byte, 48), crypto.SHA384); !errors.Is(m.Ready(), node.ErrAuditSink) ||
			clustertest.APIOf(m.Node).ToAPIError(err).Code != api.CodeUnavailable {
			t.Errorf("%v, %v", m.Ready(), err)
		}
		f.Create(other, "meanwhile", hsm.AES256) // needs m's vote, and its report of a copy
		var status api.Status
		json.Unmarshal(b.Get(m, "/v1/status").Body, &status)
		if i := slices.Index(status.Topics, api.TopicAudit); i < 0 || !strings.Contains(status.Warnings[i], sink.path) {
			t.Errorf("%q", status.Warnings)
		}
		if want := fmt.Sprintf("\nkeycustodian_audit_sink_up{mode=\"required\",sink=\"file:%s\"} 0\n",
			sink.path); !strings.Contains(string(b.Get(m, "/metrics").Body), want) {
			t.Errorf("the metrics lack %s", want)
		}
		mend()
		if _, err := sign(); err != nil || !sink.has("key.create meanwhile") || !sink.has("client.add first") || sink.has("client.add second") {
			t.Errorf("afterwards: %v", err)
		}
		verifySinks(t, sink)
	})
}

// A use that is forwarded is recorded at both nodes, and the node with the device answers only with its record.
func TestAForwardedUseNeedsBothRecords(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{Policy: fsm.Policy{Copies: 2}})
		asked, worker := f.Members[0], f.Members[1]
		front, back := withSink(f, asked), withSink(f, worker)
		f.Create(asked, "k", hsm.AES256)
		bob := clustertest.AddUser(f, "bob", []string{"k"}, fsm.MAC|fsm.Decrypt)
		virtualtime.Sleep(time.Second)
		asked.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
		use := func() error {
			_, err := clustertest.UseAs(t.Context(), asked.Node, bob, keys.Operation{Key: "k", Verb: fsm.MAC, Input: clustertest.Digest[:]})
			return err
		}
		if err := use(); err != nil || !front.has("key.mac k@1 bob ok device="+worker.Name) || !back.has("key.mac k@1 bob ok via="+asked.Name) {
			t.Errorf("a record is missing: %v", err)
		}
		mend := back.fail()
		if use() == nil {
			t.Error("the other node answers without its record")
		}
		mend()
		verifySinks(t, front, back)
	})
}

// A node that joins later gets the records that the state has forgotten from a member without sinks.
func TestASinkIsFilledFromAnotherMember(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		first := f.Members[0]
		f.Create(first, "k", hsm.AES256)
		for i := range fsm.MaxAuditRecords + 100 {
			if err := first.ProposeAs(t.Context(), f.Operators[0].Public().Fingerprint(), &fsm.KeyLabels{Name: "k"}); err != nil {
				t.Fatal(err)
			}
			if i == 1000 {
				virtualtime.Sleep(time.Second) // it writes its first audit file
			}
		}
		later := f.Add()
		virtualtime.Sleep(5 * time.Second)
		// as if it had begun with a snapshot
		if err := errors.Join(clustertest.TakeSnapshot(later.Node), removeFile(later.Node, "audit/000000000000")); err != nil {
			t.Fatal(err)
		}
		sink := withSink(f, later)
		virtualtime.Sleep(11 * time.Second)
		verifySinks(t, sink)
	})
}

// removeFile removes a file from the data folder.
func removeFile(n *node.Node, name string) error { return clustertest.LocalOf(n).Files().Remove(name) }
