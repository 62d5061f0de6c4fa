package operator_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestACheckAheadCountsBrieflyAndOnlyForItsBytes(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		l.startDualControl()
		file := l.propose(nil, addingClient("a", 1), addingClient("b", 1))
		author := l.follow(theAuthor, file)
		l.awaitAuthor()
		open := l.ceremonies()
		if len(open) != 2 {
			t.Fatalf("the author has signed with %d of 2 ceremonies open", len(open))
		}
		var requests atomic.Int32
		counted := client.WithTrace(l.ctx, func(string) func(client.Answer, error) { requests.Add(1); return nil })
		op, p := l.approve(theAuthor, file)
		admit, err := op.CheckAhead(counted, p, open)
		must(t, err)
		requests.Store(0)
		if err := admit(open[0]); err != nil || requests.Load() != 0 {
			t.Errorf("%d requests after the check: %v", requests.Load(), err)
		}

		altered := open[0]
		o, err := fsm.ParseCeremonyRequest(altered.Open)
		must(t, err)
		o.Permit.Client.Prefixes = []string{"other/"}
		altered.Open, err = fsm.EncodeCeremonyRequest(o)
		must(t, err)
		l.refused(admit(altered), "does not match the step")

		must(t, <-l.follow(theApprover, file))
		must(t, <-author)
		must(t, retry.Sleep(l.ctx, time.Second))
		l.refused(admit(open[1]), "no longer waiting")
	})
}

func TestOnlyAQuickDeviceCreatesKeysTogether(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		for delay, want := range map[time.Duration]bool{10 * time.Millisecond: true, time.Second: false} {
			var steps []plandoc.Step
			for i := range 4 {
				name := fmt.Sprintf("%s/%d", delay, i)
				steps = append(steps, rawStep("key", `"round":1,"after":{"name":%q,"type":"aes-256"}`, name))
			}
			var sent, running atomic.Int32
			var together atomic.Bool
			delayed := client.WithTrace(l.ctx, func(route string) func(client.Answer, error) {
				if route == api.KeyCreate {
					sent.Add(1)
					together.CompareAndSwap(false, running.Add(1) > 1)
					_ = retry.Sleep(context.Background(), delay)
					running.Add(-1)
				}
				return nil
			})
			op, p := l.approve(theAuthor, l.propose(nil, steps...))
			must(t, op.FollowPlan(delayed, p, operator.PlanOptions{}))
			if together.Load() != want || sent.Load() != 4 {
				t.Errorf("with %s for a key: %d requests, together: %t", delay, sent.Load(), together.Load())
			}
		}
	})
}

func TestAnInterruptedPlanReportsItsProgress(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		var steps []plandoc.Step
		for i := range 80 {
			steps = append(steps, rawStep("key", `"round":1,"after":{"name":"k/%02d","type":"aes-256"}`, i))
		}
		ctx, interrupt := context.WithCancel(l.ctx)
		defer interrupt()
		var sent atomic.Int32
		traced := client.WithTrace(ctx, func(route string) func(client.Answer, error) {
			if route == api.KeyCreate && sent.Add(1) == 40 {
				interrupt()
			}
			return nil
		})
		op, p := l.approve(theAuthor, l.propose(nil, steps...))
		if err := op.FollowPlan(traced, p, operator.PlanOptions{}); err == nil || p.Done < 30 || p.Done > 40 {
			t.Errorf("%d steps are reported after about 39: %v", p.Done, err)
		}
		must(t, op.FollowPlan(l.ctx, p, operator.PlanOptions{}))
	})
}
