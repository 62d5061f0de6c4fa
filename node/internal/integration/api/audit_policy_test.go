package api_test

import (
	"crypto"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// proposeAudit opens and approves, at the first member, the ceremony that turns required auditing on or off.
func proposeAudit(f *clustertest.Fixture, on bool) error {
	m := f.Members[0]
	cluster, _ := m.View().Cluster()
	proposal := fsm.Proposal{
		Operators: cluster.Operators.Operators, Approvals: 1, Policy: cluster.Policy, EndsRequireAudit: !on,
	}
	proposal.Policy.RequireAudit = on
	opened, err := clustertest.CeremoniesOf(m.Node).OpenOperatorChange(f.T.Context(), proposal, node.CeremonyOptions{})
	if err != nil {
		return err
	}
	return f.Operators[0].Approve(f.T.Context(), m.Node, opened.ID)
}

// restartWith restarts a member with other sinks.
func restartWith(m *nodetest.Member, sinks ...node.AuditSink) {
	m.Close()
	m.Config.AuditSinks = sinks
	m.Start()
	virtualtime.Sleep(10 * time.Second)
}

func sinksRow(st api.Status) api.Protection {
	isSinks := func(p api.Protection) bool { return p.Name == api.ProtectionRequiredSinks }
	return st.Protections[slices.IndexFunc(st.Protections, isSinks)]
}

func TestANodeWithoutARequiredSinkRefusesUnderThePolicy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, ctx := clustertest.Start(t, 2, nodetest.Options{}), t.Context()
		good, m := f.Members[0], f.Members[1]
		f.Create(good, "k", hsm.ECDSAP256)
		withSink(f, good)
		if err := proposeAudit(f, true); err == nil || !strings.Contains(err.Error(), m.Name+" has none") {
			t.Fatalf("turning the policy on with a member without a sink: %v", err)
		}
		withSink(f, m)
		if st, _ := clustertest.StatusOn(f.Cluster, good, api.TopicAudit); sinksRow(st).Recommendation == "" {
			t.Errorf("the policy is not recommended: %+v", sinksRow(st))
		}
		clustertest.Must(t, proposeAudit(f, true))

		for _, sinks := range [][]node.AuditSink{nil, {{URL: "file:" + t.TempDir() + "/best-effort"}}} {
			restartWith(m, sinks...)
			key, err := m.Key(ctx, "k")
			clustertest.Must(t, err)
			_, signErr := key.WithContext(ctx).Sign(nil, clustertest.Digest[:], crypto.SHA256)
			_, randomErr := m.Client().Random(ctx, 1)
			_, createErr := m.CreateKey(ctx, node.KeySpec{Name: "new", Type: hsm.ECDSAP256})
			for i, err := range []error{signErr, randomErr, createErr, m.Ready()} {
				if !errors.Is(err, node.ErrAuditSink) || !strings.Contains(err.Error(), "policy requires auditing") {
					t.Errorf("sinks %v, call %d: %v", sinks, i, err)
				}
			}
		}
		restartWith(m)
		clustertest.CheckSignAt(t, good, "k")

		client := clustertest.Dial(f.Cluster, f.Operators[0], m)
		_, err := client.Do(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: "k"}, nil)
		refusal, ok := errors.AsType[*api.Error](err)
		if !ok || refusal.Code != api.CodeUnavailable || refusal.Cause != api.CauseSinkMissing {
			t.Errorf("a deletion: %#v", err)
		}
		if response, err := client.Do(ctx, api.KeyDisable, api.KeyRequest{Key: "k"}, new(api.Key)); !response.AuditPending {
			t.Errorf("a protective step: %+v, %v", response, err)
		}
		st, warning := clustertest.StatusOn(f.Cluster, m, api.TopicAudit)
		if st.Node.State != api.StateUnready || st.Node.Cause != api.CauseSinkMissing ||
			!strings.Contains(warning, "--require-audit=false") {
			t.Errorf("status: %+v, warning %q", st.Node, warning)
		}
		clustertest.WantProtection(f.Cluster, good, api.ProtectionRequiredSinks, api.ProtectionBad, 1)
	})
}

func TestRequiredAuditingCanAlwaysBeTurnedOff(t *testing.T) {
	t.Parallel()
	overHTTP := func(f *clustertest.Fixture) error {
		op := operator.New(f.OperatorConfig(0))
		policy, err := op.Client().PolicyShow(f.T.Context())
		clustertest.Must(f.T, err)
		policy.RequireAudit, policy.Threshold = new(false), 1
		if _, err := op.Govern(f.T.Context(), api.GovernRequest{Policy: &policy}); err == nil {
			f.T.Error("another setting was changed without a record")
		}
		policy.Threshold = 0
		_, err = op.Govern(f.T.Context(), api.GovernRequest{Policy: &policy})
		return err
	}
	embedded := func(f *clustertest.Fixture) error { return proposeAudit(f, false) }
	for name, c := range map[string]struct {
		sinkFails bool
		turnOff   func(*clustertest.Fixture) error
	}{
		"no sink": {false, overHTTP}, "failing sink": {true, overHTTP},
		"no sink, embedded": {false, embedded}, "failing sink, embedded": {true, embedded},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, nodetest.Options{})
				m := f.Members[0]
				sink := withSink(f, m)
				clustertest.Must(t, proposeAudit(f, true))
				if c.sinkFails {
					sink.fail()
				} else {
					restartWith(m)
				}
				f.Eventually("the node refuses", func() bool {
					_, err := m.Client().Random(t.Context(), 1)
					return errors.Is(err, node.ErrAuditSink)
				})
				clustertest.Must(t, c.turnOff(f))
				restartWith(m)
				_, err := m.Client().Random(t.Context(), 1)
				clustertest.Must(t, err)
			})
		})
	}
}

func TestAnOpenChangeIsDeniedBeforeRequiredAuditingIsTurnedOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, ctx := clustertest.Start(t, 1, nodetest.Options{}), t.Context()
		withSink(f, f.Members[0])
		clustertest.Must(t, proposeAudit(f, true))
		op := operator.New(f.OperatorConfig(0))
		change := api.GovernRequest{Number: 2, Policy: &api.Policy{Copies: 1, DeleteAfterSeconds: 99}}
		other, err := op.Client().OperatorGovern(ctx, change)
		clustertest.Must(t, err)
		restartWith(f.Members[0])

		policy, err := op.Client().PolicyShow(ctx)
		clustertest.Must(t, err)
		policy.RequireAudit = new(false)
		_, err = op.Govern(ctx, api.GovernRequest{Policy: &policy})
		if err == nil || !strings.Contains(clustertest.WithHint(err), "nodectl ceremony deny "+other.ID) {
			t.Fatalf("while another change is open: %v", err)
		}
		review, err := op.Explain(ctx, other)
		clustertest.Must(t, err)
		_, err = op.Deny(ctx, review, "it blocks the next change")
		clustertest.Must(t, err)
		_, err = op.Govern(ctx, api.GovernRequest{Policy: &policy})
		clustertest.Must(t, err)
		if f.Members[0].View().RequiresAudit() {
			t.Error("auditing is still required")
		}
	})
}

func TestARequestWithoutTheFieldRetainsRequiredAuditing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		withSink(f, f.Members[0])
		clustertest.Must(t, proposeAudit(f, true))
		policy := api.Policy{Copies: 1, DeleteAfterSeconds: 99}
		_, err := operator.New(f.OperatorConfig(0)).Govern(t.Context(), api.GovernRequest{Policy: &policy})
		clustertest.Must(t, err)
		if c, _ := f.Members[0].View().Cluster(); !c.Policy.RequireAudit || c.Policy.DeleteTime() != 99*time.Second {
			t.Errorf("policy: %+v", c.Policy)
		}
	})
}

func TestANewNodeWithoutARequiredSinkUsesNoKey(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		withSink(f, f.Members[0])
		clustertest.Must(t, proposeAudit(f, true))
		m, token := f.NewMember(), f.Token()
		m.Start()
		_, err := m.Init(t.Context(), node.InitOptions{
			Operators: []node.Operator{f.Operators[0].Public()}, Policy: node.Policy{RequireAudit: true},
		})
		if err == nil || !strings.Contains(err.Error(), "required audit sink") {
			t.Fatalf("starting a cluster without a sink: %v", err)
		}
		clustertest.Must(t, m.Join(t.Context(), token))
		virtualtime.Sleep(10 * time.Second)
		if _, err := m.Client().Random(t.Context(), 1); !errors.Is(err, node.ErrAuditSink) {
			t.Errorf("after the join: %v", err)
		}
		path := t.TempDir() + "/audit.jsonl"
		t.Cleanup(m.Crash) // before the directory is removed
		restartWith(m, node.AuditSink{URL: "file:" + path, Required: true})
		_, err = m.Client().Random(t.Context(), 1)
		clustertest.Must(t, err)
	})
}

func TestRequiredAuditingSurvivesARecoveryAndARestore(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{})
		m, other := f.Members[0], f.Members[1]
		backup := clustertest.Backup(t, f.Cluster) // from before the policy was turned on
		withSink(f, m)
		withSink(f, other)
		clustertest.Must(t, proposeAudit(f, true))
		wantRefusal := func(after string) {
			virtualtime.Sleep(time.Minute)
			if _, err := m.Client().Random(t.Context(), 1); !errors.Is(err, node.ErrAuditSink) {
				t.Errorf("after the %s: %v", after, err)
			}
		}
		virtualtime.Sleep(10 * time.Second)
		f.CrashAll()
		m.Config.AuditSinks, other.Config.AuditSinks = nil, nil
		clustertest.RestoreAll(t, f.Cluster, f.Members, backup, operator.Restore{Base: clustertest.TheBackup})
		wantRefusal("restore")

		f.CrashAll()
		clustertest.RestoreAll(t, f.Cluster, f.Members[:1], nil, operator.Restore{AcceptLoss: true})
		wantRefusal("restore of a survivor")
		clustertest.Must(t, proposeAudit(f, false))
	})
}
