package operator_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// withRekeyAt14 runs a test that plans a rekey with an escrow, in a cluster at command version 14.
func withRekeyAt14(t *testing.T, test func(*testing.T, *replacing)) {
	inBubble(t, func(t *testing.T) {
		at14 := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(fsm.PlainReasonSince - 1) }
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2, Configure: at14})
		r := &replacing{Cluster: c, t: t, old: c.Members[0]}
		clustertest.MakeKey(t, c.Leader(), "k")
		for who := range r.configs {
			r.configs[who] = c.OperatorConfig(who)
			r.configs[who].Path = filepath.Join(t.TempDir(), "cluster.json")
			must(t, r.configs[who].Cluster.Write(r.configs[who].Path))
		}
		r.change = r.rekeyFor("carol", "dave")
		test(t, r)
	})
}

// requestsOf returns the requests of a plan's ceremonies.
func (r *replacing) requestsOf(p *operator.Plan) (all []*fsm.CeremonyRequest) {
	for c := range r.Leader().View().CeremoniesExceptKeyUses() {
		req, err := fsm.ParseCeremonyRequest(c.Open)
		must(r.t, err)
		if step := req.PlanStep(); step.Number != 0 && strings.HasPrefix(p.ID, step.Plan) {
			all = append(all, req)
		}
	}
	if len(all) < 6 {
		r.t.Fatalf("the plan has only %d ceremonies", len(all))
	}
	return all
}

// The approvers of release 0.8.0 refuse AllowCollection in a step, and cannot parse format 2.
func TestAPlanAtVersion14SetsNoNewField(t *testing.T) {
	withRekeyAt14(t, func(t *testing.T, r *replacing) {
		p := r.wantPlan(rekeySteps)
		must(t, r.run(p))
		for _, req := range r.requestsOf(p) {
			if req.Format != fsm.CeremonyRequestFormat || req.AllowCollection {
				t.Errorf("the %s has format %d, and AllowCollection is %v", req.Kind, req.Format, req.AllowCollection)
			}
		}
	})
}

func TestAPlanResumesAfterTheUpgrade(t *testing.T) {
	withRekeyAt14(t, func(t *testing.T, r *replacing) {
		p := r.wantPlan(rekeySteps)
		r.beginAlone(p) // leaves the first ceremony open
		for _, m := range r.Members {
			must(t, clustertest.SetMaxVersion(t.Context(), m.Node, fsm.CommandVersion))
		}
		_, err := clustertest.Dial(r.Cluster, r.Operators[0], r.Leader()).ClusterUpgrade(t.Context(), api.UpgradeRequest{})
		must(t, err)
		must(t, r.run(p))
		for _, req := range r.requestsOf(p) {
			isFirst := req.Kind == fsm.CeremonyReshare
			if hasField := req.Step.Plan == p.ID; hasField == isFirst {
				t.Errorf("the %s has format %d and the step %v", req.Kind, req.Format, req.Step)
			}
		}
	})
}

func TestNotLostAtVersion14ChangesNothing(t *testing.T) {
	withRekeyAt14(t, func(t *testing.T, r *replacing) {
		notLost, before := []string{"S"}, r.backupBeforeRekey(r.status().DKEK.KCV)
		r.change.NotLost = notLost
		_, planErr := r.plan()
		_, rekeyErr := r.as(0).CheckRekey(t.Context(), *r.change)
		theft := operator.Replacement{Node: r.old.Name, Stolen: true, NotLost: notLost}
		for _, err := range []error{planErr, rekeyErr, r.as(0).RemoveStolen(t.Context(), theft)} {
			if !strings.Contains(operator.Hint(err), "nodectl cluster upgrade") {
				t.Errorf("got %v", err)
			}
		}
		if _, err := os.Stat(before); err == nil || !r.isMember(r.old.Name) {
			t.Error("a backup was written, or the member was removed")
		}
	})
}
