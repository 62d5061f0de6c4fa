package operator_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/operator"
)

// startFirstOperator runs the first operator's command until it waits for the second operator.
func (r *replacing) startFirstOperator(ctx context.Context) (p *operator.Plan, result <-chan error) {
	p, err := r.plan()
	must(r.t, err)
	ended := make(chan error, 1)
	go func() { ended <- r.follow(ctx, 0, func() (*operator.Plan, error) { return p, nil }) }()
	virtualtime.Sleep(30 * time.Second)
	return p, ended
}

func TestARepeatedCommandJoinsTheWaitingPlan(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*replacing){
		"add":       func(r *replacing) { r.change = &clusterChange{Add: r.codes("d", "e")} },
		"threshold": func(r *replacing) { r.change = &clusterChange{Threshold: 3} },
		"rekey":     func(r *replacing) { r.change = r.rekeyFor("alice", "bob") },
		"remove":    func(r *replacing) { r.lose(r.old); r.change = &clusterChange{Remove: []string{r.old.Name}} },
		"stolen":    func(r *replacing) { r.request.Stolen = true; r.prepare("d") },
		"replace":   func(r *replacing) { r.lose(r.old); r.prepare("d") },
	} {
		t.Run(name, func(t *testing.T) {
			withChange(t, func(t *testing.T, r *replacing) {
				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
				defer cancel()
				prepare(r)
				waiting, authorResult := r.startFirstOperator(ctx)
				repeat := func() (*operator.Plan, error) {
					if r.change != nil {
						return r.as(1).PlanClusterChange(ctx, *r.change)
					}
					return r.as(1).PlanReplacement(ctx, r.request)
				}
				offered, err := repeat()
				must(t, err)
				if offered.ID != waiting.ID || offered.Approved {
					t.Fatalf("got the plan\n%+v\nwant, not yet approved,\n%+v", offered.Lines, waiting.Lines)
				}
				must(t, errors.Join(r.follow(ctx, 1, repeat), <-authorResult))
			})
		})
	}
}

func TestADifferentOrStoppedPlanIsNotJoined(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		ctx, stopAuthor := context.WithCancel(t.Context())
		defer stopAuthor()
		remove := []string{r.old.Name}
		r.change = &clusterChange{Remove: remove, AcceptLoss: true, Reason: "moving"}
		_, authorResult := r.startFirstOperator(ctx)
		wantOwnPlan := func(situation string, q clusterChange) {
			p, err := r.as(1).PlanClusterChange(t.Context(), q)
			must(t, err)
			if !p.Mine {
				t.Errorf("joined a plan %s", situation)
			}
		}
		wantOwnPlan("that accepts a loss", clusterChange{Remove: remove, Reason: "moving"})
		wantOwnPlan("with a different reason", clusterChange{Remove: remove, AcceptLoss: true})
		brief := *r.change
		brief.Expires = 30 * time.Minute
		wantOwnPlan("that is valid for longer", brief)
		stopAuthor()
		<-authorResult
		wantOwnPlan("whose author has stopped", *r.change)
	})
}

func TestADifferentRekeyIsRefusedWhileOneWaits(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		ctx, stopAuthor := context.WithCancel(t.Context())
		defer stopAuthor()
		r.change = r.rekeyFor("alice", "bob")
		_, authorResult := r.startFirstOperator(ctx)
		_, err := r.as(1).PlanClusterChange(ctx, *r.rekeyFor("alice", "bob")) // with different escrow keys
		r.wantStopped(err, operator.GuardOrder)
		stopAuthor()
		<-authorResult
	})
}

func TestAPlanThatStartedDuringTheReviewIsNamed(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		ctx, stopAuthor := context.WithCancel(t.Context())
		defer stopAuthor()
		r.change = &clusterChange{Threshold: 3}
		second := r.as(1)
		duplicate, err := second.PlanClusterChange(ctx, *r.change)
		must(t, err)
		waiting, authorResult := r.startFirstOperator(ctx)
		if err := second.ApprovePlan(ctx, duplicate); !strings.Contains(operator.Hint(err), waiting.ID[:16]) {
			t.Errorf("got %v, want a refusal whose hint names plan %s", err, waiting.ID)
		}
		stopAuthor()
		<-authorResult
	})
}

// Two operators can approve their own plans at the same instant, before either plan is posted.
func TestTheAuthorOfADuplicatePlanJoinsTheRunningOne(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		r.change = &clusterChange{Threshold: 3}
		repeat := func() (*operator.Plan, error) { return r.as(1).PlanClusterChange(ctx, *r.change) }
		duplicate, err := repeat()
		must(t, err)
		must(t, r.as(1).ApprovePlan(ctx, duplicate))
		_, authorResult := r.startFirstOperator(ctx)
		must(t, errors.Join(r.follow(ctx, 1, repeat), <-authorResult))
	})
}
