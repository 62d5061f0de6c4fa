package operator_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// runUntil lets the author follow a plan alone until some steps are done.
func (r *replacing) runUntil(p *operator.Plan, steps int) {
	ctx, stop := context.WithTimeout(r.t.Context(), time.Minute)
	defer stop()
	must(r.t, r.as(0).ApprovePlan(ctx, p))
	err := r.as(0).FollowPlan(ctx, p, operator.PlanOptions{Folder: r.folder(0), Progress: func(done int, detail string) {
		if r.administerHost(detail); done == steps {
			stop()
		}
	}})
	if p.Done != steps {
		r.t.Fatalf("%d steps are done: %v", p.Done, err)
	}
}

func TestAReplacementKeepsTheMajorityIfTheNewNodeDies(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		spare := r.prepare("d")
		r.lose(r.old)
		p, err := r.plan()
		must(t, err)
		died := false
		r.interrupts = func(who, done int, _ string) bool {
			if who == 0 && !died && p.Steps[done].Kind == "provision" {
				died = true
				spare.Crash()
			}
			return false
		}
		if err := r.run(p); err == nil || !died {
			t.Fatalf("the new node has not died: %v", err)
		}
		if virtualtime.Sleep(15 * time.Second); !r.status().Quorum {
			t.Fatal("the majority is lost")
		}
		r.request.Node = spare.Name
		next := r.prepare("e")
		r.finish("remove join provision reshare backup")
		clustertest.CheckSignAt(t, next, "k")
	})
}

func TestAReplacementExpiresAfterTheRemoval(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.prepare("d")
		r.lose(r.old)
		r.request.Expires = 2 * time.Minute
		p := r.wantPlan("remove join provision reshare backup")
		r.approveAndExit(p)
		r.runUntil(p, 1)
		virtualtime.Sleep(time.Until(p.Deadline)) // a plan has expired at its deadline
		r.request.Expires = 0
		r.finish("remove join provision reshare backup") // the approver still has the old member pinned
	})
}

func TestAReplacementByAHolderIsRefused(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.lose(r.old)
		r.request.With = r.Members[1].Name
		for _, r.request.Stolen = range []bool{false, true} {
			_, err := r.plan()
			r.wantStopped(err, operator.GuardObstacle)
		}
		if len(r.status().Members) != 2 {
			t.Error("the mistake has delayed the removal of a stolen node")
		}
	})
}

func TestAReplacementGoesOnOnceTheNewNodeIsAHolder(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.request.With, r.request.Expires = r.Add().Name, time.Minute
		virtualtime.Sleep(5 * time.Second)
		must(t, r.as(0).ApprovePlan(t.Context(), r.wantPlan("provision reshare remove backup"))) // the old node runs
		id := clustertest.OpenReshare(t, r.Leader(), node.CeremonyOptions{})
		r.Approve(id, 2)
		r.Done(id)
		virtualtime.Sleep(2 * time.Minute)
		if _, err := r.plan(); err != nil || len(r.status().DKEK.Holders) != 4 {
			t.Fatal(err, r.status().DKEK.Holders)
		}
	})
}

func TestAReplacementWarnsOnlyOfWhatItLeaves(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.Add()
		other := r.Add()
		r.lose(r.old, other)
		var warnings []string
		r.configs[0].Notify = func(e operator.Event) {
			if e.Kind == operator.EventWarning {
				warnings = append(warnings, e.Text)
			}
		}
		r.request.Stolen = true
		_, err := r.plan()
		must(t, err)
		found, err := r.as(0).CheckRekey(t.Context(), operator.ClusterChange{})
		if err != nil || len(found.MissingShares) != 1 {
			t.Fatalf("%+v, %v", found, err)
		}
		said := strings.Join(warnings, "\n")
		if strings.Count(said, "does not respond") != 1 || !strings.Contains(said, other.Name+" does not respond") {
			t.Errorf("want the other dead member, and not the share that the plan replaces: %s", said)
		}
	})
}

func TestARepeatedTheftSparesTheNewNodeOfThatName(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		first := r.old.ID().String()
		r.lose(r.old)
		spare := r.prepare(r.old.Name)
		r.request.Stolen = true
		r.finish("remove join provision reshare deal rewrap refill refill refill drop backup")
		second := spare.ID().String()
		remove := func(who int, node string, left int) error {
			t.Helper()
			err := r.as(who).RemoveStolen(t.Context(), operator.Replacement{Node: node, Stolen: true})
			if virtualtime.Sleep(5 * time.Second); len(r.status().Members) != left {
				t.Fatalf("want %d members after the removal of %s: %v", left, node, err)
			}
			return err
		}
		for who := range r.configs {
			hint := operator.Hint(remove(who, r.old.Name, 3))
			if !strings.Contains(hint, first) || !strings.Contains(hint, second) {
				t.Errorf("the hint lacks an ID: %s", hint)
			}
			must(t, remove(who, first, 3))
		}
		r.request = operator.Replacement{Node: first, Stolen: true, Retire: true}
		r.finish("retire backup")
		must(t, remove(0, second, 2))
		r.request = operator.Replacement{Node: second, Stolen: true}
		r.wantPlan("remove reshare deal rewrap refill refill drop backup")
	})
}

func TestAReplacementOfAMemberThatTheClusterFileLacks(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		dead, stolen := r.Add(), r.Add()
		r.lose(dead)
		must(t, r.as(1).RemoveStolen(t.Context(), operator.Replacement{Node: stolen.Name, Stolen: true}))
		r.request.Node = dead.Name
		r.prepare("f")
		if r.finish("remove join provision reshare backup"); len(r.status().Members) != 4 {
			t.Errorf("%+v", r.status().Members)
		}
	})
}

func TestATheftWaitsForAnElection(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.request.Stolen = true
		r.lose(r.old, r.Members[2])
		removed := make(chan error)
		go func() { removed <- r.as(0).RemoveStolen(t.Context(), r.request) }()
		virtualtime.Sleep(time.Second)
		r.Members[2].Start()
		must(t, <-removed)
	})
}

func TestATheftAsksBeforeTheRemoval(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.request.Stolen = true
		r.configs[0].Confirm = func(_ context.Context, q operator.Question) error { return errors.New(q.Text) }
		_, err := r.plan()
		if err == nil || !strings.Contains(err.Error(), "will be removed") || len(r.status().Members) != 3 {
			t.Error(err)
		}
	})
}

// Without a record of the removal, the author cannot tell a retire that comes too early from one whose journal is lost.
func TestARetireWithoutARemovalNamesBothWays(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		op := operator.New(nodetest.Start(t, 1).OperatorConfig(0))
		_, err := op.PlanReplacement(t.Context(), operator.Replacement{Node: "gone", Stolen: true, Retire: true})
		for _, way := range []string{"without --retire first", "nodectl cluster change --retire"} {
			if !strings.Contains(operator.Hint(err), way) {
				t.Errorf("want %q: %v (%s)", way, err, operator.Hint(err))
			}
		}
	})
}
