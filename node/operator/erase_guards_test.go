package operator_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// escrowAmong creates an escrow for two of the named people, outside any plan.
func (r *cardsWithoutSpare) escrowAmong(names ...string) {
	ctx, op, people := r.t.Context(), r.as(0), r.rekeyFor(names...).Escrow
	for i := range people {
		people[i].Node = r.old.Name
	}
	c, err := op.Escrow(ctx, api.EscrowRequest{Threshold: 2, People: people})
	must(r.t, err)
	_, err = op.WaitFor(ctx, c, api.CeremonyApproved)
	must(r.t, err)
	virtualtime.Sleep(3 * time.Second)
	_, _, err = operator.New(operator.Config{Client: r.Socket(r.old)}).WriteEscrowFiles(ctx, r.t.TempDir())
	must(r.t, err)
	_, err = op.Wait(ctx, c)
	must(r.t, err)
}

func (r *cardsWithoutSpare) wantNoCardErased() {
	r.t.Helper()
	virtualtime.Sleep(time.Minute)
	if left := clustertest.RekeyStatus(r.Cluster).NotRefilled; len(left) != len(r.Members) {
		r.t.Fatalf("only %q still have the former DKEK", left)
	}
}

func TestOnlyAPersonInTheNewEscrowDraftsARekeyOfCards(t *testing.T) {
	withCardsWithoutSpare(t, 3, func(t *testing.T, r *cardsWithoutSpare) {
		const hint = "an operator who is in the escrow must run"
		r.wantPlan(rekeySteps)
		r.wantRefusal(r.rekeyFor("carol", "dave"), hint)

		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		r.escrowAmong("carol", "dave")
		r.wantRefusal(&clusterChange{Rekey: true}, hint)
	})
}

// A plan can record a theft only with the stolen member's key, which an operator who did not remove it may lack.
func TestADraftThatCannotRecordTheTheftRequiresItsAuthorInTheEscrow(t *testing.T) {
	withCardsWithoutSpare(t, 3, func(t *testing.T, r *cardsWithoutSpare) {
		r.change, r.request.Node = nil, r.old.Name
		r.steal()
		r.escrowFor("carol", "dave")
		_, err := r.plan()
		must(t, err)

		must(t, os.RemoveAll(r.configs[0].Path+".plans"))
		_, err = r.plan()
		r.wantStopped(err, operator.GuardEscrow)
	})
}

func TestARekeyStopsIfALaterEscrowOmitsItsAuthor(t *testing.T) {
	withCardsWithoutSpare(t, 3, func(t *testing.T, r *cardsWithoutSpare) {
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		r.change = &clusterChange{Rekey: true}
		p := r.wantPlan("backup refill refill refill drop backup") // nobody has files of either DKEK
		r.escrowAmong("carol", "dave")
		err := r.follow(t.Context(), 0, func() (*operator.Plan, error) { return p, nil })
		r.wantStopped(err, operator.GuardEscrow)
		r.wantNoCardErased()
	})
}

func TestANodeErasesNoCardWhileAnEscrowIsDue(t *testing.T) {
	withCardsWithoutSpare(t, 3, func(t *testing.T, r *cardsWithoutSpare) {
		r.escrowAmong("carol", "dave")
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		refill := api.ReplaceRequest{Node: r.old.Name, AcceptOutage: true}
		_, err := r.as(0).ReplaceDevice(t.Context(), refill)
		if !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
			t.Fatalf("ReplaceDevice = %v, want a refusal", err)
		}
		wantText(t, err, "until the new DKEK has an escrow")
		r.wantNoCardErased()

		blank := r.Members[2]
		blank.Close()
		blank.Plug(newCurveCard(t))
		blank.Start()
		virtualtime.Sleep(15 * time.Second)
		r.provision(api.ReplaceRequest{Node: blank.Name})

		r.escrowAmong("carol", "dave")
		r.provision(refill)
		if left := clustertest.RekeyStatus(r.Cluster).NotRefilled; len(left) != 1 {
			t.Errorf("%q still have the former DKEK", left)
		}
	})
}

func (r *cardsWithoutSpare) provision(q api.ReplaceRequest) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Minute)
	defer cancel()
	c, err := r.as(0).ReplaceDevice(ctx, q)
	must(r.t, err)
	_, err = r.as(0).Wait(ctx, c)
	must(r.t, err)
	virtualtime.Sleep(15 * time.Second)
}

func TestAPlanOpensNoCeremonyWithoutTheEscrowFileOfASoleCard(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleCard(t)
		s.makeEscrow()
		clustertest.MakeKey(t, s.old, "k")
		s.wantNoDKEKAtNode()
		path, away := escrowPath(s.folder(0), s.owner.Name), filepath.Join(t.TempDir(), "away")
		must(t, os.Rename(path, away))

		rekey := clusterChange{Rekey: true, AcceptOutage: true, Escrow: []api.EscrowPerson{s.owner}}
		s.change = &rekey
		p, err := s.plan()
		must(t, err)
		s.wantStopped(s.as(0).CheckCanSupplyDKEK(t.Context(), p, operator.PlanOptions{}), operator.GuardEscrow)
		wantText(t, s.runWithKey(rekey, toTheEnd), "needs the DKEK from your escrow file")
		for row := range s.old.View().OpenCeremonies() {
			t.Fatalf("a %s was left open", row.Kind)
		}

		must(t, os.Rename(away, path))
		must(t, s.runWithKey(rekey, toTheEnd))
	})
}
