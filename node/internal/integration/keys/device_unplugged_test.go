package keys_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node checks its device as soon as the driver says that it was pulled, and the other members
// learn that.
func TestADeviceIsPulled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{})
		m, other := f.Members[0], f.Members[1]
		m.Close()
		pulled := make(chan struct{}, 1)
		m.Config.Device.Pulled = pulled
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
		pulled <- struct{}{}
		began := time.Now()
		f.Eventually(other.Name+" knows it", func() bool { row, _ := other.View().Member(m.ID()); return row.Device.State == "gone" })
		if took := time.Since(began); took > 5*time.Second {
			t.Errorf("it took %v", took)
		}
		m.Device.Heal()
	})
}

// A device that is pulled before it has the DKEK is gone too, and not what it said last.
func TestADeviceWithoutDKEKIsPulled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Add()
		is := func(state string) func() bool {
			return func() bool { status, _ := m.Node.Device(t.Context()); return status.State == state }
		}
		f.Eventually("it is blank", is("blank"))
		m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
		f.Eventually("it is gone", is("gone"))
		m.Device.Heal()
	})
}

// A node that is started without its device names the one that it had last, and not an earlier
// one, which it finds in an old state.
func TestAMissingDeviceIsNotTheFormerOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		if err := clustertest.TakeSnapshot(m.Node); err != nil { // a start begins with this state
			t.Fatal(err)
		}
		f.replaces(m, f.insert)
		m.Close()
		m.Plug(func(context.Context) (hsm.Device, error) {
			return hsmtest.Fault(soft.NewMemory(soft.Options{}), hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1, Err: hsm.ErrGone}), nil
		})
		m.Start()
		f.Leader()
		var info hsm.Info // empty until the node's state is known to be complete
		f.Eventually(m.Name+" names its device", func() bool {
			status, err := m.Node.Device(t.Context())
			info = status.Info
			return err == nil && info.Serial != ""
		})
		if info.Kind != "smartcard-hsm" || info.Serial != f.cards[m].Serial() {
			t.Errorf("the missing device is %s %s", info.Kind, info.Serial)
		}
	})
}
