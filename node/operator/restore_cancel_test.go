package operator_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// cancelByID starts Alice's restore, and checks that it stops when person cancels it as nodectl ceremony deny does.
func (s *restoring) cancelByID(person int) {
	t := s.T
	ctx, stop := context.WithTimeout(t.Context(), 5*time.Minute)
	defer stop()
	author := s.connect(s.people[0])
	defer author.Close()
	planned, err := author.PlanRestore(ctx, s.requestOf(s.people[0]))
	must(t, err)
	must(t, author.ApprovePlan(ctx, planned))
	file, err := planned.Encode()
	must(t, err)
	id, waiting := planned.ID, make(chan error, 1)
	go func() { waiting <- author.FollowPlan(ctx, planned, operator.PlanOptions{Folder: s.people[0].folder}) }()
	virtualtime.Sleep(30 * time.Second)

	op := s.as(person)
	if _, err := op.ReadPlan(ctx, file); err != nil {
		t.Errorf("cannot read the plan's file: %v", err)
	}
	p, err := op.ReviewPlan(ctx, id[:16])
	if err == nil {
		err = op.CancelPlan(ctx, p, "not now")
	}
	if err != nil {
		t.Errorf("cannot cancel: %v", err)
	}
	if err := <-waiting; !errors.Is(err, operator.ErrPlanCancelled) {
		t.Errorf("the author's command ends with %v", err)
	}
}

func TestARestoreIsCancelledByItsID(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.giveBackup("new.backup", 0, 1)
		virtualtime.Sleep(5 * time.Second)
		s.holdAll(func(*nodetest.Member) {})
		s.cancelByID(1)

		// Only the author's journal and the new nodes, which no cluster file lists, have this plan.
		s.replace(3)
		s.cancelByID(0)
	})
}
