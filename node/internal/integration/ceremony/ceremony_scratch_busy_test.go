package ceremony_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A scratch device that is in use is neither an internal error, nor missing from the configuration.
func TestABusyScratchDeviceMeansTryAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		m := r.Members[0]
		slow := hsmtest.Plan{Op: hsmtest.OpImportShare, Flavour: hsmtest.Slow, Delay: 20 * time.Second}
		giveScratch(m, hsmtest.Fault(soft.NewMemory(soft.Options{}), slow))
		clustertest.MakeHardware(m)
		virtualtime.Sleep(5 * time.Second)
		drill, err := clustertest.OpenDrillAt(r.Cluster, m)
		clustertest.Must(t, err)
		virtualtime.Sleep(time.Second)
		for _, open := range []func(context.Context, node.CeremonyOptions) (*node.CeremonyInfo, error){
			clustertest.CeremoniesOf(m.Node).OpenReshare, clustertest.CeremoniesOf(r.Members[1].Node).OpenReshare, clustertest.CeremoniesOf(m.Node).OpenRekey,
		} {
			_, err := open(t.Context(), node.CeremonyOptions{})
			if refused, ok := errors.AsType[*fsm.Error](err); !ok || refused.Code != fsm.WrongState {
				t.Errorf("this is no refusal: %v", err)
			}
			wantText(t, fmt.Sprint(err), "try again when that has finished")
		}
		r.Done(drill)
	})
}

// A node still uses its scratch device for a moment after a ceremony has ended. The next ceremony waits for that.
func TestACeremonyWaitsForAScratchDeviceThatIsBeingErased(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Members[0]
		slow := hsmtest.Plan{Op: hsmtest.OpInitialise, Flavour: hsmtest.Slow, Delay: time.Second, Times: -1}
		giveScratch(m, hsmtest.Fault(soft.NewMemory(soft.Options{}), slow))
		clustertest.MakeHardware(m)
		virtualtime.Sleep(5 * time.Second)
		drill, err := clustertest.OpenDrillAt(c, m)
		clustertest.Must(t, err)
		virtualtime.Sleep(slow.Delay * 3 / 2) // the first initialisation prepares the device, and the second erases it
		clustertest.Deny(t, c, drill)
		drill, err = clustertest.OpenDrillAt(c, m)
		clustertest.Must(t, err)
		c.Done(drill)
	})
}

// The check of every minute does not erase a device again that a proof has just erased.
func TestAScratchDeviceIsErasedOnceAfterAProof(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		slow := hsmtest.Plan{Op: hsmtest.OpImportShare, Flavour: hsmtest.Slow, Delay: 2 * time.Second}
		m, card := c.Members[0], hsmtest.Fault(soft.NewMemory(soft.Options{}), slow)
		giveScratch(m, card)
		clustertest.MakeHardware(m)
		virtualtime.Sleep(time.Minute - slow.Delay/2)
		drill, err := clustertest.OpenDrillAt(c, m)
		clustertest.Must(t, err)
		c.Done(drill)
		virtualtime.Sleep(time.Second)
		if n := card.Calls(hsmtest.OpInitialise); n != 2 {
			t.Errorf("the device was initialised %d times, want once before the proof and once after it", n)
		}
	})
}
