package ceremony_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// The card has done a step of its refill, and the node has yet to get the answer.
func TestNothingIsLoadedIntoACardThatIsBeingFilled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		m := r.Members[0]
		d := clustertest.DeviceOf(m.Node)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		key, _ := m.View().Key("ec")
		version, _ := m.View().Version(key.ID, 1)
		unwraps := m.Device.Calls(hsmtest.OpUnwrap)
		var steps atomic.Int32
		m.Device.Hook(nil, func(call hsmtest.Call, err error) {
			if err != nil || call.Op != hsmtest.OpInitialise && call.Op != hsmtest.OpImportShare {
				return
			}
			steps.Add(1)
			if err := d.LoadAndProve(t.Context(), m.View(), version); !errors.Is(err, node.ErrRekey) {
				t.Errorf("a load after %s: %v", call.Op, err)
			}
			if err := r.use(m.Node); err != nil {
				t.Errorf("a use after %s: %v", call.Op, err)
			}
			if p := d.RestoreProgress(); m.Device.Calls(hsmtest.OpUnwrap) != unwraps || p.Done != 0 || p.Failed != 0 {
				t.Errorf("after %s, a key was sent to the card or counts as loaded: %+v", call.Op, p)
			}
		})
		clustertest.RekeyStep(r.Cluster)
		virtualtime.Sleep(5 * time.Second)
		if p := d.RestoreProgress(); steps.Load() < 2 || p.Done != 2 || p.Failed != 0 {
			t.Errorf("after %d steps: %+v", steps.Load(), p)
		}
	})
}

// A load has chosen the former blob, and reaches the card when that has the new DKEK.
func TestALoadThatMeetsARefillIsRepeated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 2)
		m := r.Members[0]
		d := clustertest.DeviceOf(m.Node)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		key, _ := m.View().Key("ec")
		version, _ := m.View().Version(key.ID, 1)
		held, err := d.Slots().AcquireKey(t.Context(), key, version, true)
		clustertest.Must(t, err)
		d.Slots().ReleaseKey(held)
		refilled, loaded, next := make(chan struct{}), make(chan error), m.Device.Calls(hsmtest.OpUnwrap)+1
		m.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpUnwrap && call.Number == next {
				<-refilled
			}
		}, nil)
		clustertest.Must(t, m.Device.Delete(t.Context(), held.Slot))
		d.Slots().InvalidateKey(held)
		go func() { loaded <- d.LoadAndProve(t.Context(), m.View(), version) }()
		synctest.Wait()
		clustertest.RekeyStep(r.Cluster)
		close(refilled)
		clustertest.Must(t, <-loaded)
		virtualtime.Sleep(5 * time.Second)
		if p := d.RestoreProgress(); p.Done != 2 || p.Failed != 0 {
			t.Errorf("%+v", p)
		}
	})
}

func TestTheCheckNamesKeysThatACardDoesNotLoad(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 3)
		m := r.Members[0]
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpUnwrap, Times: -1, Err: &hsm.Error{Err: hsm.ErrUnsupported}})
		r.Create(r.Members[1], "odd", hsm.ECDSAP256)
		clustertest.AwaitCopies(t, r.Cluster, r.Members[1], 2, "odd")
		d := clustertest.DeviceOf(m.Node)
		r.Eventually("the load has failed", func() bool { return d.RestoreProgress().Failed == 1 })
		wantText(t, fmt.Sprint(r.check().Warnings), "node-0 cannot load 1 key version (odd@1)")

		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		m.Device.Heal()
		clustertest.RekeyStep(r.Cluster)
		if p := d.RestoreProgress(); p.Failed != 0 {
			t.Errorf("a failure from before the erasure still counts: %+v", p)
		}
	})
}

// withoutOdd is a card that never loads the key odd.
type withoutOdd struct{ hsm.Device }

func (d withoutOdd) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error) {
	if a.Label == "odd@1" {
		return hsm.Object{}, &hsm.Error{Op: "unwrap", Err: hsm.ErrUnsupported}
	}
	return d.Device.Unwrap(ctx, slot, blob, a)
}

func TestARekeyCanEndAlthoughACardRefusesAKey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 3)
		m := r.Members[0]
		m.Config.Device.Device = withoutOdd{m.Config.Device.Device}
		r.RestartReady(m)
		r.Create(r.Members[1], "odd", hsm.ECDSAP256)
		clustertest.AwaitCopies(t, r.Cluster, r.Members[1], 2, "odd")
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		clustertest.RekeyStep(r.Cluster)
		for _, next := range r.Members[1:] {
			virtualtime.Sleep(15 * time.Second)
			wantText(t, fmt.Sprint(r.check().Obstacles), "could not load 1 key version (odd@1)")
			id := clustertest.OpenProvision(t, next, node.CeremonyOptions{}) // as device replace does
			r.Approve(id, 1)
			r.Done(id)
		}
		virtualtime.Sleep(15 * time.Second)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
		r.CheckSign(r.Members[2], "odd")
	})
}
