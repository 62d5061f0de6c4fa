package operator_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// beginAlone lets the author follow a plan until its first ceremony waits for the other operator.
func (r *replacing) beginAlone(p *operator.Plan) {
	ctx, cancel := context.WithTimeout(r.t.Context(), 10*time.Second)
	defer cancel()
	if err := r.follow(ctx, 0, func() (*operator.Plan, error) { return p, nil }); ctx.Err() == nil {
		r.t.Fatal(err)
	}
}

// wantInfeasible checks that a plan is invalid for everybody, and that the same request then takes these steps.
func (r *replacing) wantInfeasible(p *operator.Plan, why, steps string) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Minute)
	defer cancel()
	file, err := p.Encode()
	must(r.t, err)
	read, err := r.as(1).ReadPlan(ctx, file)
	must(r.t, err)
	followed := r.as(0).FollowPlan(ctx, p, operator.PlanOptions{Folder: r.folder(0)})
	shown, err := r.as(1).ReviewPlan(r.t.Context(), p.ID)
	must(r.t, err)
	for i, err := range []error{followed, shown.Refusal, read.Refusal} {
		if err == nil || errors.Is(err, operator.ErrPlanDiffers) || !strings.Contains(err.Error(), why) {
			r.t.Fatalf("refusal %d: %v", i, err)
		}
	}
	r.finish(steps)
	shown, err = r.as(1).ReviewPlan(r.t.Context(), p.ID)
	if must(r.t, err); shown.State != api.PlanCancelled {
		r.t.Errorf("the first plan is %s after the second", shown.State)
	}
}

func TestAReshareOvertakesAPlan(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		const steps = "remove provision reshare deal rewrap refill refill refill drop backup"
		r.request.With = r.Add().Name
		r.steal()
		p := r.wantPlan(steps)
		must(t, r.as(0).ApprovePlan(t.Context(), p))
		r.reshareAmong(r.Members[1:3]...)
		r.wantInfeasible(p, "shares were replaced", steps)
	})
}

func TestAReshareOvertakesAPlanAfterItsOwn(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		other := r.addPinned()
		r.steal()
		p := r.wantPlan(theftWithoutSpare)
		r.interrupts = func(who, done int, _ string) bool {
			if who == 0 && done == 2 {
				r.request.Retire = true // which ends the run
			}
			return who == 0 && done == 2
		}
		r.wantStopped(r.run(p), operator.GuardOrder)
		r.request.Retire, r.interrupts = false, nil
		r.reshareAmong(r.Members[1], r.Members[2], other)
		r.wantInfeasible(p, "shares were replaced", "remove deal rewrap refill refill drop backup")
	})
}

func TestThePlannedReshareOvertakesNoPlan(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.steal()
		p := r.wantPlan(theftWithoutSpare)
		must(t, r.as(0).ApprovePlan(t.Context(), p))
		r.reshareAmong(r.Members[1:]...)
		must(t, r.run(p))
	})
}

// The plan has stopped before its last step. Somebody finishes its rekey by hand, and begins the next one.
func TestALaterRekeyOvertakesAPlan(t *testing.T) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, l *planLab) {
		clustertest.RekeyUpTo(l.Cluster, api.RekeyRetire)
		file := l.propose(nil, rawStep("drop", `"former":%q`, clustertest.RekeyStatus(l.Cluster).FormerKCV))
		clustertest.RekeyUpTo(l.Cluster, api.RekeyDone)
		p, err := l.as(theApprover).ReadPlan(l.ctx, file)
		must(t, err)
		must(t, p.Refusal)
		clustertest.RekeyUpTo(l.Cluster, api.RekeyRefill)
		p, err = l.as(theApprover).ReadPlan(l.ctx, file)
		must(t, err)
		l.refused(p.Refusal, "a later rekey")
	})
}

func TestAnotherDeviceOvertakesAPlan(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		spare := r.Add()
		r.request.With = spare.Name
		r.lose(r.old)
		p := r.wantPlan("remove provision reshare backup")
		r.approveAndExit(p)
		r.beginAlone(p)
		clustertest.BlankDevice(r.Cluster, spare)
		virtualtime.Sleep(15 * time.Second)
		r.wantInfeasible(p, "different device", "remove provision reshare backup")
	})
}

func TestAFurtherDeviceOvertakesAPlan(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		other := r.addPinned()
		r.steal()
		p := r.wantPlan(theftWithoutSpare)
		must(t, r.as(0).ApprovePlan(t.Context(), p))
		r.provision(other)
		r.wantInfeasible(p, "does not reprovision", "remove reshare deal rewrap refill refill refill drop backup")
	})
}
