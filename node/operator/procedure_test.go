package operator_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// rekeying is a cluster with a key, in which two operators approve each ceremony.
type rekeying struct {
	*nodetest.Cluster
	t       *testing.T
	rekey   operator.Rekey
	retire  operator.Retire
	refused operator.Topic // the first operator agrees to all other questions
	noKey   bool           // the first operator cannot sign
}

func withRekey(t *testing.T, test func(*testing.T, *rekeying)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := &rekeying{Cluster: nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2}), t: t}
		before := filepath.Join(t.TempDir(), "before")
		r.rekey = operator.Rekey{Before: before, Resume: true}
		r.retire = operator.Retire{Before: before, After: before + "-after"}
		clustertest.MakeKey(t, r.Leader(), "k")
		test(t, r)
	})
}

// first returns a new Operator each time, as after a restart.
func (r *rekeying) first() *operator.Operator {
	config := r.OperatorConfig(0)
	if r.noKey {
		config.Signer = unpluggedKey{config.Signer}
	}
	config.Confirm = func(_ context.Context, q operator.Question) error {
		if q.Topic == r.refused {
			return operator.ErrNotConfirmed
		}
		return nil
	}
	return operator.New(config)
}

func (r *rekeying) step(p operator.Procedure) operator.State {
	r.t.Helper()
	state, err := r.first().Step(r.t.Context(), p)
	must(r.t, err)
	return state
}

// finish lets the second operator approve the ceremonies of a step, and waits for their end.
func (r *rekeying) finish(state operator.State) {
	r.t.Helper()
	ctx, second := r.t.Context(), operator.New(r.OperatorConfig(1))
	for _, c := range state.Ceremonies {
		review, err := second.Review(ctx, c.ID)
		must(r.t, err)
		c, err = second.Approve(ctx, review)
		if must(r.t, err); c.State == api.CeremonyOpen {
			r.t.Fatalf("the first operator has not signed the %s", state.Step)
		}
		_, err = second.Wait(ctx, c)
		must(r.t, err)
	}
	time.Sleep(5 * time.Second)
}

func (r *rekeying) upTo(step string) {
	r.t.Helper()
	for clustertest.RekeyStatus(r.Cluster).Step != step {
		r.finish(r.step(r.rekey))
	}
}

func (r *rekeying) wantBlocked(p operator.Procedure, guard operator.Guard) {
	r.t.Helper()
	_, err := r.first().Step(r.t.Context(), p)
	if b, ok := errors.AsType[*operator.Blocked](err); !ok || b.Guard != guard || operator.Hint(err) == "" {
		r.t.Fatalf("want the guard %s: %v", guard, err)
	}
}

func (r *rekeying) wantQuestion(p operator.Procedure, topic operator.Topic) {
	r.t.Helper()
	r.refused = topic
	if _, err := r.first().Step(r.t.Context(), p); !errors.Is(err, operator.ErrNotConfirmed) {
		r.t.Fatalf("want the question %s: %v", topic, err)
	}
	r.refused = ""
}

func TestEachStepIsResumedBetweenOpeningAndSigning(t *testing.T) {
	testtier.Long(t)
	withRekey(t, func(t *testing.T, r *rekeying) {
		for _, p := range []operator.Procedure{r.rekey, r.retire} {
			for state := (operator.State{}); !state.Done; r.finish(state) {
				r.noKey = true
				r.first().Step(t.Context(), p)
				r.noKey = false
				left := clustertest.RekeyStatus(r.Cluster).Ceremonies
				seen, err := operator.New(r.OperatorConfig(1)).Step(t.Context(), p)
				must(t, err)
				state = r.step(p)
				if len(left) > 0 && (state.Ceremonies[0].ID != left[0] || len(seen.Ceremonies[0].Approvals) > 0) {
					t.Fatalf("%v was left. Another operator got %+v, and the same one %+v", left, seen, state)
				}
			}
		}
		if now := clustertest.RekeyStatus(r.Cluster); now.ReplacedAt == nil || !r.step(r.rekey).Done {
			t.Errorf("%+v", now)
		}
	})
}

func TestTheGuardsOfARekey(t *testing.T) {
	testtier.Long(t)
	withRekey(t, func(t *testing.T, r *rekeying) {
		if !r.step(operator.Rekey{}).Done {
			t.Fatal("begun without a backup")
		}
		stale := operator.Rekey{Before: r.rekey.Before + "-stale"}
		_, err := r.first().Backup(t.Context(), stale.Before)
		must(t, err)
		if _, err := r.first().Backup(t.Context(), stale.Before); err == nil {
			t.Error("a backup was overwritten")
		}
		clustertest.MakeKey(t, r.Leader(), "later")
		r.wantBlocked(stale, operator.GuardBackup)
		r.wantQuestion(r.rekey, operator.TopicRekey)
		away := r.Follower()
		away.Close()
		r.wantBlocked(r.rekey, operator.GuardObstacle)
		away.Start()
		time.Sleep(10 * time.Second)

		deal := r.step(r.rekey)
		clustertest.MakeKey(t, r.Leader(), "meanwhile")
		r.finish(deal)
		r.wantQuestion(r.rekey, operator.TopicDKEKHost)
		_, err = os.Stat(r.rekey.Before + ".2")
		must(t, err)
		rewrap := r.step(r.rekey)
		r.wantBlocked(operator.Rekey{Hosts: api.RekeyHosts{Writer: r.Members[2].Name}}, operator.GuardOrder)
		r.finish(rewrap)
		r.upTo(api.RekeyRetire)
		r.wantBlocked(operator.Rekey{Before: r.rekey.Before}, operator.GuardOrder)
		r.wantBlocked(operator.Rekey{Before: r.retire.After, Resume: true}, operator.GuardOrder)
	})
}

func TestANewDKEKForFewerHoldersIsAskedAbout(t *testing.T) {
	withRekey(t, func(t *testing.T, r *rekeying) {
		added := r.Add() // the operator cannot tell this from a node that hides a holder
		r.wantQuestion(r.rekey, operator.TopicFewerHolders)
		review, err := r.first().Review(t.Context(), r.step(r.rekey).Ceremonies[0].ID)
		if must(t, err); !strings.Contains(strings.Join(review.Warnings, " "), "no share goes to "+added.Name) {
			t.Errorf("approvers read %q", review.Warnings)
		}
	})
}

func TestARekeyFollowsAReshareThatEndsBeforeItsDeal(t *testing.T) {
	testtier.Long(t)
	withRekey(t, func(t *testing.T, r *rekeying) {
		r.Add()
		config := r.OperatorConfig(0)
		config.Confirm = func(ctx context.Context, _ operator.Question) error {
			c, err := r.first().Reshare(ctx, api.ReshareRequest{})
			must(t, err)
			r.finish(operator.State{Ceremonies: []api.Ceremony{c}})
			return nil
		}
		_, err := operator.New(config).Step(t.Context(), r.rekey)
		must(t, err)
	})
}

func TestTheGuardsOfARetire(t *testing.T) {
	testtier.Long(t)
	withRekey(t, func(t *testing.T, r *rekeying) {
		r.upTo(api.RekeyRefill)
		r.wantBlocked(r.retire, operator.GuardOrder)
		early := operator.Retire{Before: r.retire.Before, After: r.retire.After + "-early"}
		_, err := r.first().Backup(t.Context(), early.After)
		must(t, err)
		r.upTo(api.RekeyRetire)
		r.wantBlocked(early, operator.GuardBackup)
		r.wantQuestion(r.retire, operator.TopicRetire)
		r.wantBlocked(operator.Retire{Before: r.retire.After, After: r.retire.After}, operator.GuardBackup)
		_, err = r.first().Reshare(t.Context(), api.ReshareRequest{Retire: clustertest.RekeyStatus(r.Cluster).FormerKCV})
		if !errors.Is(err, operator.ErrInvalid) {
			t.Errorf("a retire without backups: %v", err)
		}
	})
}

func TestARetireFindsAKeyThatARestoreHasLost(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, older := clustertest.StartBackedUp(t)
		r, before := &rekeying{Cluster: c, t: t}, filepath.Join(t.TempDir(), "before")
		clustertest.MakeKey(t, c.Leader(), "lost")
		_, err := r.first().Backup(t.Context(), before)
		must(t, err)
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members, older, node.RestoreOptions{AcceptLoss: true})
		clustertest.RekeyUpTo(c, api.RekeyRetire)
		r.wantBlocked(operator.Retire{Before: before, After: before + "-after"}, operator.GuardComparison)
		r.step(operator.Retire{WithoutComparison: true, After: before + "-after"})
	})
}

func TestAStaleStateEndsNoProcedure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 2)
		op := operator.New(c.OperatorConfig(0))
		c.Members[1].Close()
		for _, p := range []operator.Procedure{
			operator.Rekey{Resume: true}, operator.Retire{After: "unused", WithoutComparison: true},
		} {
			if state, err := op.Step(t.Context(), p); !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) {
				t.Errorf("%T: %+v, %v", p, state, err)
			}
		}
	})
}

func TestARekeySignsAnOutageOnlyInTheStepsThatCauseIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := &rekeying{Cluster: nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2}), t: t}
		r.rekey = operator.Rekey{Before: filepath.Join(t.TempDir(), "before"), Resume: true, AcceptOutage: true}
		clustertest.MakeKey(t, r.Leader(), "k")
		for _, want := range []bool{true, false, true} { // deal, rewrap and refill
			state := r.step(r.rekey)
			review, err := r.first().Review(t.Context(), state.Ceremonies[0].ID)
			must(t, err)
			shown := strings.Contains(fmt.Sprint(review.Warnings), "accepts an outage")
			if review.Terms.AcceptOutage != want || (want && !shown) {
				t.Errorf("%s: %v, %q", state.Step, review.Terms.AcceptOutage, review.Warnings)
			}
			r.finish(state)
		}
	})
}
