package operator_test

import (
	"context"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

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
