package operator_test

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// setSinks restarts members with or without a required sink.
func setSinks(t testing.TB, required bool, members ...*nodetest.Member) {
	for _, m := range members {
		m.Close()
		m.Config.AuditSinks = nil
		if required {
			m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + filepath.Join(t.TempDir(), "audit"), Required: true}}
			t.Cleanup(func() {
				if m.Node != nil {
					m.Crash()
				}
			}) // before the directory is removed
		}
		m.Start()
	}
	virtualtime.Sleep(10 * time.Second)
}

// addSinks gives prepared nodes a required sink.
func (s *site) addSinks(nodes ...*nodetest.Member) {
	setSinks(s.T, true, nodes...)
	for _, m := range nodes {
		s.prepare(m, 2)
		_, err := s.Socket(m).DeviceInfo(s.T.Context(), api.DeviceQuery{}) // the node learns its device's serial
		must(s.T, err)
	}
}

func TestSetupOffersRequiredAuditing(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s, offers := newSite(t, nodetest.Options{}), 0
		s.setup.OfferAudit = func(context.Context) (bool, error) { offers++; return true, nil }
		draft := func(requireAudit *bool) (*operator.Plan, error) {
			op, setup := s.connect(s.people[0]), s.setup
			defer op.Close()
			setup.RequireAudit = requireAudit
			return op.PlanSetup(t.Context(), setup)
		}
		s.addSinks(s.nodes[:2]...)
		_, err := draft(new(true))
		wantText(t, err, "node "+s.nodes[2].Name+": auditing is required")
		p, err := draft(nil)
		must(t, err)
		if strings.Contains(fmt.Sprint(p.Steps), "auditing") || offers != 0 {
			t.Errorf("%d offers although a node has no sink; steps: %v", offers, p.Steps)
		}

		s.addSinks(s.nodes[2])
		s.both(s.runWithInterruptions) // Bob follows Alice's choice, and so do her later runs
		if offers != 1 || !s.nodes[2].View().RequiresAudit() {
			t.Errorf("%d offers, auditing required: %t", offers, s.nodes[2].View().RequiresAudit())
		}
		_, err = draft(new(false))
		wantText(t, err, "the cluster already exists")
	})
}

// requireAudit turns the policy on in the cluster that will be lost.
func (s *lostSite) requireAudit() {
	setSinks(s.T, true, s.nodes...)
	before, err := s.as(0).Client().PolicyShow(s.T.Context())
	must(s.T, err)
	after := before
	after.RequireAudit = new(true)
	s.apply([]operator.Change{&operator.PolicyChange{Before: before, After: after, ApprovalsBefore: 2, ApprovalsAfter: 2}})
	s.former = s.service()
}

func TestANewClusterRetainsRequiredAuditing(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, original *lostSite) {
		original.requireAudit()
		s := original.loseToNewCluster()
		_, err := s.plan()
		wantText(t, err, "auditing is required, but the node has no required audit sink")

		s.addSinks(s.nodes...)
		s.finish().checkService()
		if !s.nodes[0].View().RequiresAudit() {
			t.Error("the new cluster does not require auditing")
		}
	})
}

func TestPlansRefuseANodeWithoutARequiredSink(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		setSinks(t, true, r.Members...)
		cluster, _ := r.Leader().View().Cluster()
		opened, err := clustertest.CeremoniesOf(r.Leader().Node).OpenOperatorChange(t.Context(), fsm.Proposal{
			Operators: cluster.Operators.Operators, Approvals: 2, Policy: fsm.Policy{RequireAudit: true},
		}, node.CeremonyOptions{})
		must(t, err)
		r.Approve(opened.ID, 2)

		spare := r.prepare("d")
		for _, r.change = range []*operator.ClusterChange{{Add: []string{r.request.With}}, nil} {
			_, err := r.plan()
			wantText(t, err, "node d: auditing is required")
		}
		setSinks(t, true, spare)
		operators := r.configs[0].Cluster.Operators.Operators
		_, err = r.Socket(spare).SetupPrepare(t.Context(), api.SetupPrepareRequest{Operators: operators, Approvals: 2})
		must(t, err)
		_, err = r.Socket(spare).DeviceInfo(t.Context(), api.DeviceQuery{})
		must(t, err)

		setSinks(t, false, r.Members[1])
		_, err = r.plan()
		wantText(t, err, "member "+r.Members[1].Name+" has no required audit sink")
		setSinks(t, true, r.Members[1])

		r.lose(r.old)
		must(t, r.run(r.wantPlan("remove join provision reshare backup")))
		clustertest.WantProtection(r.Cluster, spare, api.ProtectionRequiredSinks, api.ProtectionGood, 0)
	})
}

func TestAPlanShowsTheEndOfRequiredAuditing(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.requireAudit()
		before, err := s.as(0).Client().PolicyShow(t.Context())
		must(t, err)
		change := &operator.PolicyChange{Before: before, After: before, ApprovalsBefore: 2, ApprovalsAfter: 2}
		change.After.RequireAudit, change.After.Copies = nil, 1 // as a program that does not know the field
		_, err = s.as(0).PlanChanges(t.Context(), "copies", "", 0, []operator.Change{change})
		wantText(t, err, "must specify whether that continues")

		change.After.RequireAudit = new(false)
		p, err := s.as(0).PlanChanges(t.Context(), "off", "", 0, []operator.Change{change})
		must(t, err)
		wantWarningLine(t, p, "turns required auditing off")
		wantText(t, fmt.Errorf("%v", p.Lines), "(now: the policy requires auditing")
	})
}

func TestSetupStopsIfRequiredAuditingIsOff(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t) // on a host's log, only a plan can start a cluster with dual control
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		s.addSinks(s.nodes...)
		s.setup.RequireAudit, s.setup.Nodes = new(true), s.setup.Nodes[:1]
		op, alice := s.connect(s.people[0]), s.people[0]
		defer op.Close()
		p, err := op.PlanSetup(t.Context(), s.setup)
		must(t, err)
		must(t, op.ApprovePlan(t.Context(), p))

		s.lead(s.nodes[0])
		begin := api.InitRequest{Operators: s.setup.People[:2], Approvals: 2, DualControl: true}
		_, err = s.Socket(s.nodes[0]).ClusterInit(t.Context(), begin)
		must(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err = op.FollowPlan(ctx, p, operator.PlanOptions{Folder: alice.folder, EscrowKeys: alice.keys})
		wantText(t, err, "does not require auditing")
	})
}
