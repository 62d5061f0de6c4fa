package operator_test

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
)

// wantWait follows a plan until the progress has a text, and interrupts it there.
func (l *planLab) wantWait(who int, file []byte, text string) {
	l.t.Helper()
	op, p := l.approve(who, file)
	ctx, interrupt := context.WithTimeout(l.ctx, 5*time.Second)
	defer interrupt()
	var all []string
	err := op.FollowPlan(ctx, p, operator.PlanOptions{Progress: func(_ int, detail string) {
		if all = append(all, detail); strings.Contains(detail+"\n", text) {
			interrupt()
		}
	}})
	if !errors.Is(err, context.Canceled) || p.State == api.PlanDone {
		l.t.Errorf("want a wait with %q, got %q; the plan is %s: %v", text, all, p.State, err)
	}
}

// record collects what a person is told from now on.
func (l *planLab) record(who int) *strings.Builder {
	told := new(strings.Builder)
	l.configs[who].Notify = func(e operator.Event) { told.WriteString(e.Text + "\n") }
	return told
}

func (l *planLab) proposeChanges(changes ...operator.Change) []byte {
	op := l.as(theAuthor)
	p, err := op.PlanChanges(l.ctx, "test", "", 0, changes)
	must(l.t, err)
	must(l.t, op.ApprovePlan(l.ctx, p))
	file, err := p.Encode()
	must(l.t, err)
	return file
}

// nodectl prints the plan's ID for the approvers at the first progress report, and they may use it immediately.
func TestAPlanIsPostedBeforeItsFirstProgressReport(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		op, p := l.approve(theAuthor, l.propose(nil, rawStep("backup", "")))
		var reviewErrs []error
		must(t, op.FollowPlan(l.ctx, p, operator.PlanOptions{Folder: l.folder, Progress: func(int, string) {
			_, err := l.as(theApprover).ReviewPlan(l.ctx, p.ID)
			reviewErrs = append(reviewErrs, err)
		}}))
		if len(reviewErrs) == 0 || reviewErrs[0] != nil {
			t.Errorf("at the progress reports, an approver's review returned %v", reviewErrs)
		}
	})
}

func TestApproversWaitForTheLastBackup(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		file, told := l.propose(nil, rawStep("backup", "")), l.record(theLatecomer)
		must(t, <-l.follow(theLatecomer, file))
		if !strings.Contains(told.String(), "ask operator-0 whether step 1 of 1") {
			t.Errorf("without a report of the author, an approver is told: %s", told)
		}

		op, p := l.approve(theAuthor, file)
		l.refused(op.FollowPlan(l.ctx, p, operator.PlanOptions{Folder: filepath.Join(l.folder, "absent")}), "absent")
		failed := api.PlanPostRequest{ID: p.ID, PlanProgress: p.Reports[0].PlanProgress}
		l.wantWait(theApprover, file, "operator-0 to rerun their command, which has stopped (step 1 of 1 (write the backup")

		must(t, <-l.follow(theAuthor, file))
		for _, m := range l.configs[theAuthor].Cluster.Cluster.Members { // as if the last report had been lost
			_, err := op.Client().PlanPost(client.WithMember(l.ctx, m), failed)
			must(t, err)
		}
		if _, err := op.PlanChanges(l.ctx, "test", "", 0, nil); !errors.Is(err, operator.ErrUnchanged) {
			t.Fatal(err)
		}
		must(t, <-l.follow(theApprover, file))
	})
}

func TestAnApproverDoesNotWaitForAStepThatWasUndone(t *testing.T) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, l *planLab) {
		file := l.propose(nil, addingClient("a", 1), l.reshare(2))
		op, p := l.approve(theLatecomer, file)
		l.carryOut(file)
		_, err := l.as(theAuthor).Client().ClientRemove(l.ctx, api.ClientRemoveRequest{Client: "a"})
		must(t, err)
		ctx, cancel := context.WithTimeout(l.ctx, time.Minute)
		defer cancel()
		l.refused(op.FollowPlan(ctx, p, operator.PlanOptions{}), "has finished the plan, but the cluster does not show the result of step 1")
	})
}

func TestTheLastReportArrivesAfterASlowOne(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		op, p := l.approve(theAuthor, l.propose(nil, rawStep("backup", "")))
		m, slowed := l.Members[0], false
		delay := func(d time.Duration) { l.Network.Delay("127.0.2.1", m.Host, d) }
		progress := func(done int, _ string) {
			if done == 0 || slowed {
				return
			}
			slowed = true
			delay(engine.PostInterval)
			virtualtime.Sleep(engine.PostInterval) // a report that the plan runs is now on its way
			delay(0)
		}
		must(t, op.FollowPlan(l.ctx, p, operator.PlanOptions{Folder: l.folder, Progress: progress}))
		virtualtime.Sleep(2 * engine.PostInterval)
		posted, err := l.Socket(m).PlanShow(l.ctx, api.PlanQuery{ID: p.ID})
		if must(t, err); posted.Reports[0].State != api.PlanDone {
			t.Errorf("the node keeps the report %+v", posted.Reports[0])
		}
	})
}

func TestOneRunReplacesACancelledPlan(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		l.startDualControl()
		change := newClientChange(nodetest.NewOperator("audit"), api.Auditor, &operator.Rights{})
		file := l.proposeChanges(change)
		l.wantWait(theApprover, file, "waiting for operator-0 to carry out step 1")
		l.wantWait(theAuthor, file, "not yet approved by operator-1, operator-2\n")

		op, p := l.approve(theApprover, file)
		review, err := op.Review(l.ctx, l.ceremonies()[0].ID)
		must(t, err)
		_, err = op.Deny(l.ctx, review, "no")
		must(t, err)
		if err := <-l.follow(theAuthor, file); !strings.Contains(operator.Hint(err), "ceremony deny "+p.ID[:16]) {
			t.Errorf("after a denial: %v; hint: %s", err, operator.Hint(err))
		}

		must(t, op.CancelPlan(l.ctx, p, "wrong day"))
		told := l.record(theAuthor)
		l.carryOut(l.proposeChanges(change))
		if !strings.Contains(told.String(), "cancelled by operator-1: wrong day") {
			t.Errorf("the author is told: %s", told)
		}
	})
}

func TestTheAuthorLearnsWhyAnApproverClientCancels(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		carol := nodetest.NewOperator("carol")
		rule := api.KeyRule{Number: 1, Approvals: 1, Clients: []string{"carol"}}
		rule.Approvers = []api.OperatorKey{{Name: "carol", Public: carol.Public().Public}}
		l.carryOut(l.proposeChanges(newClientChange(carol, api.Approver, &operator.Rights{}),
			&operator.RuleChange{Key: "k", After: rule}))
		file := l.proposeChanges(&operator.RuleChange{Key: "k", Before: rule})
		l.wantWait(theAuthor, file, "not yet approved by carol, operator-1, operator-2\n")
		l.approveWithoutPlan(l.ceremonies()[0])
		l.wantWait(theAuthor, file, "not yet approved by carol\n")

		l.Operators = append(l.Operators, carol) // for her configuration
		op := operator.New(l.OperatorConfig(3))
		p, err := op.ReadPlan(l.ctx, file)
		must(t, err)
		must(t, op.CancelPlan(l.ctx, p, "keep the rule "+strings.Repeat("é", 505)))
		if c := l.ceremonies()[0]; len(c.Denials) != 1 || !strings.Contains(c.Denials[0].Reason, "keep the rule") {
			t.Errorf("the denials are %v", c.Denials)
		}
		l.configs[theAuthor].Confirm = func(context.Context, operator.Question) error { return nil }
		l.wantWait(theAuthor, file, "carol (has cancelled: keep the rule")
	})
}
