package keys_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A lateContext expires without interrupting the calls in flight. It stands for a deadline that passes
// just after a response has arrived.
type lateContext struct {
	context.Context
	expired atomic.Bool
}

func (c *lateContext) Err() error {
	if c.expired.Load() {
		return context.DeadlineExceeded
	}
	return nil
}

func TestABusyResponseIsNoSuccess(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		f.Create(f.Leader(), "k", hsm.AES256)
		everywhere(f, "k")
		m := f.Members[0]
		ctx := &lateContext{Context: context.Background()}
		for _, peer := range f.Members[1:] {
			local.Handle(clustertest.LocalOf(peer.Node), keys.MethodBalancedForward,
				func(context.Context, *fsm.Member, keys.BalancedRequest) (keys.BalancedResponse, error) {
					ctx.expired.Store(true)
					return keys.BalancedResponse{Busy: true}, nil
				})
		}
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		defer m.Device.Heal()

		op := keys.Operation{Key: "k", Verb: fsm.MAC, Input: []byte("message")}
		result, err := clustertest.UseAs(ctx, m.Node, clustertest.Self(m.Node), op)
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Perform = %x, %v, want the context's error", result.Output, err)
		}
	})
}
