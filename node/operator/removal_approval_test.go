package operator_test

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// approveAndExit lets the second operator approve a plan, and stops their program before it has signed a ceremony.
func (r *replacing) approveAndExit(p *operator.Plan) {
	must(r.t, r.as(0).ApprovePlan(r.t.Context(), p))
	file, err := p.Encode()
	must(r.t, err)
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Minute)
	defer cancel()
	if err := r.follow(ctx, 1, func() (*operator.Plan, error) { return r.as(1).ReadPlan(ctx, file) }); ctx.Err() == nil {
		r.t.Fatal(err)
	}
}

func (r *replacing) isMember(name string) bool {
	return slices.ContainsFunc(r.status().Members, func(m api.Member) bool { return m.Name == name })
}

// unapprovedLines returns the lines of a review that state what does not wait for approvals.
func unapprovedLines(p *operator.Plan) (text string) {
	for _, line := range p.Lines {
		if line.Label == "at once" {
			text += line.Text + "\n"
		}
	}
	return text
}

func TestAPlanRemovesAMemberOnlyAfterItsApprovals(t *testing.T) {
	t.Parallel()
	const replacement = "remove join provision reshare backup"
	remove := func(r *replacing) { r.change = &clusterChange{Remove: []string{r.old.Name}} }
	reuseAddress := func(r *replacing) {
		r.lose(r.old)
		m := r.NewMember()
		m.Host, m.Config.Listen, m.Config.Network = r.old.Host, r.old.Config.Listen, r.Network.Host(r.old.Host)
		r.prepareMachine(m, "d")
	}
	for name, row := range map[string]struct {
		steps   string
		hosted  bool
		prepare func(*replacing)
	}{
		"dead":           {replacement, false, func(r *replacing) { r.lose(r.old); r.prepare("d") }},
		"hosted":         {replacement, true, func(r *replacing) { r.lose(r.old); r.prepare("d") }},
		"same name":      {replacement, false, func(r *replacing) { r.lose(r.old); r.prepare(r.old.Name) }},
		"same address":   {replacement, false, reuseAddress},
		"cluster change": {"remove reshare backup", false, func(r *replacing) { r.lose(r.old); remove(r) }},
		"no ceremony":    {"remove backup", false, func(r *replacing) { r.addPinned(); r.reshareAmong(r.Members[1:]...); remove(r) }},
	} {
		t.Run(name, func(t *testing.T) {
			withReplacementOn(t, row.hosted, func(t *testing.T, r *replacing) {
				oldID := r.old.ID()
				row.prepare(r)
				if text := unapprovedLines(r.wantPlan(row.steps)); text != "" {
					t.Errorf("the review claims: %s", text)
				}
				var progress string
				r.interrupts = func(_, _ int, detail string) bool { progress += detail + "\n"; return false }
				ctx, stop := context.WithCancel(t.Context())
				_, ended := r.startFirstOperator(ctx)
				stop()
				<-ended
				if !r.isMember(r.old.Name) || r.hostTasks != nil || !strings.Contains(progress, "1 of 2 approvals") {
					t.Fatalf("the plan did not wait for the second operator:\n%s", progress)
				}

				r.interrupts = nil
				r.finish(row.steps)
				if _, stays := r.Members[1].View().Member(oldID); stays {
					t.Error("the approved plan did not remove the member")
				}
			})
		})
	}
}

func TestAStoppedMemberReturnsFromAnUnapprovedReplacement(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.prepare("d")
		r.lose(r.old)
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		p, ended := r.startFirstOperator(ctx)
		must(t, r.as(1).CancelPlan(ctx, p, "it only needs its seal secret"))
		<-ended
		r.old.Start()
		virtualtime.Sleep(30 * time.Second)
		r.wantShares(2, 3)
	})
}

// The nodes hold the approvals of a plan only in memory, but a completed ceremony also shows them.
func TestARemovalAfterTheReshareNeedsNoApproverToReturn(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.change = &clusterChange{Remove: []string{r.old.Name}}
		p := r.wantPlan("reshare remove backup")
		r.beginAlone(p)
		r.approveAndWait(r.status().Ceremonies...)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		must(t, r.follow(ctx, 0, r.plan))
		r.wantShares(2, 2)
	})
}

// The members report their own versions, so no such report may waive an approval.
func TestARemovalWaitsForApprovalsAtALowCommandVersion(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{
			Operators: 2, Approvals: 2, Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(10) },
		})
		r := &replacing{Cluster: c, t: t, old: c.Members[0], change: &clusterChange{Remove: []string{c.Members[0].Name}}}
		r.configs[0] = c.OperatorConfig(0)
		r.configs[0].Path = filepath.Join(t.TempDir(), "cluster.json")
		must(t, r.configs[0].Cluster.Write(r.configs[0].Path))
		r.lose(r.old)
		r.beginAlone(r.wantPlan("remove reshare backup"))
		virtualtime.Sleep(time.Second)
		if !r.isMember(r.old.Name) {
			t.Error("the member was removed with one of two approvals")
		}
	})
}

func TestTheReviewNamesWhatDoesNotWaitForApprovals(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		key := &operator.KeyChange{After: api.KeyCreateRequest{Name: "new", Type: "ecdsa-p256"}}
		p, err := r.as(0).PlanChanges(t.Context(), "apply", "", 0, []operator.Change{key})
		must(t, err)
		wantMatch(t, unapprovedLines(p), "creating a key.* does not wait")
		must(t, r.follow(t.Context(), 0, func() (*operator.Plan, error) { return p, nil }))
		clustertest.CheckSignAt(t, r.Members[1], "new")

		r.request.Stolen = true
		p, err = r.as(0).PlanReplacement(t.Context(), r.request)
		must(t, err)
		wantMatch(t, unapprovedLines(p), fmt.Sprintf("stolen member %s does not wait", r.old.Name))
		if r.beginAlone(p); r.isMember(r.old.Name) {
			t.Error("the removal of a stolen member waited for approvals")
		}
	})
}
