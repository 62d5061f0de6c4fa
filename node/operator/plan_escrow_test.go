package operator_test

import (
	"context"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestNobodyFollowsAPlanThatGivesTheirShareToAnotherKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		other, err := testage.GenerateIdentity()
		must(t, err)
		s.setup.Escrow[1].Recipient = other.Recipient().String()
		s.both(func(ctx context.Context, f *founder) error {
			ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			want := map[string]string{"alice": "deadline exceeded", "bob": "which is not your escrow key"}
			wantText(t, s.run(ctx, f, s.setup, nil), want[f.Name])
			return nil
		})
		s.checkUnchanged()
	})
}

func TestACancelledPlanStoresNoEscrowFile(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		author := s.people[0]
		cancel := sync.OnceFunc(func() {
			virtualtime.Sleep(10 * time.Second) // the escrow is approved and dealt meanwhile
			op := s.connect(author)
			defer op.Close()
			plans, err := op.Plans(t.Context())
			must(t, err)
			must(t, op.CancelPlan(t.Context(), plans[0], ""))
		})
		s.both(func(ctx context.Context, f *founder) error {
			wantText(t, s.run(ctx, f, s.setup, func(_ int, detail string) {
				if f == author && strings.Contains(detail, "): escrow: ") {
					cancel()
				}
			}), "the plan was cancelled")
			return nil
		})
		if stored, _ := filepath.Glob(filepath.Join(author.folder, "*.escrow")); stored != nil {
			t.Errorf("the author has stored %v", stored)
		}
	})
}

// Carol approves the plan, but Alice and Bob sign its escrow before she can. No node will then send her a file.
func TestAnApproverWhoMissedTheEscrowIsToldWhoHasTheirFile(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		for _, m := range s.nodes {
			_, err := s.Socket(m).SetupPrepare(t.Context(), api.SetupPrepareRequest{Operators: s.setup.People, Approvals: 2})
			must(t, err)
		}
		carol := s.people[2]
		var notes []string
		op := s.connect(carol, func(e operator.Event) {
			if e.Kind == operator.EventNote && strings.Contains(e.Text, "get your escrow file from alice") {
				notes = append(notes, e.Text)
			}
		})
		defer op.Close()
		var plan *operator.Plan
		var approve sync.Once
		s.both(func(ctx context.Context, f *founder) error {
			return s.run(ctx, f, s.setup, func(done int, _ string) {
				if f.Name == "bob" && done > 0 {
					approve.Do(func() {
						var err error
						plan, err = op.PlanSetup(ctx, s.setup)
						must(t, err)
						must(t, op.ApprovePlan(ctx, plan))
					})
				}
			})
		})
		must(t, op.FollowPlan(t.Context(), plan, operator.PlanOptions{Folder: carol.folder, EscrowKeys: carol.keys}))
		s.checkResult(0, 1, 0)
		if len(notes) != 1 {
			t.Errorf("want one note that Alice has the file, got %q", notes)
		}
	})
}
