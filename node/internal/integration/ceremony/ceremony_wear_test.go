package ceremony_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A rekey that cannot initialise a device saves the state once, and not in every attempt.
func TestAStalledRekeySavesTheStateOnce(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithCards(t, 3)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill)
		m := r.Members[0]
		var saves atomic.Int64
		clustertest.CeremoniesOf(m.Node).SetPersistState(func() error { saves.Add(1); return nil })
		before := m.Device.Calls(hsmtest.OpInitialise)
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInitialise, Times: -1})
		r.Approve(clustertest.OpenProvision(t, m, node.CeremonyOptions{}), 1)
		virtualtime.Sleep(90 * time.Second)
		if attempts := m.Device.Calls(hsmtest.OpInitialise) - before; attempts != 3 || saves.Load() != 1 {
			t.Errorf("%d attempts saved the state %d times, want 3 and 1", attempts, saves.Load())
		}
	})
}

// An import of keys pauses if the device keeps failing.
func TestAStalledImportPauses(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := withCards(t)
		key := clustertest.PlainKey(t, hsm.AES256)
		_, id := bringIn(t, c, clustertest.PrivateImport("k", key), key)
		for _, m := range c.Members {
			m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpUnwrap, Times: -1})
		}
		c.Approve(id, 2)
		virtualtime.Sleep(time.Minute)
		attempts := 0
		for _, m := range c.Members {
			attempts += m.Device.Calls(hsmtest.OpUnwrap)
		}
		if attempts != 3 {
			t.Errorf("%d attempts, want 3", attempts)
		}
	})
}

// A drill of new shares tests several quorums. While it waits for a holder of a later one, it neither repeats the
// earlier ones nor keeps logging in to the scratch device.
func TestADrillThatWaitsForAHolderSparesTheScratchDevice(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		for _, m := range c.Members {
			clustertest.MakeHardware(m)
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		clustertest.AwaitEnd(c, id)
		staged, _ := c.Leader().View().Sharing(2, 1)
		var m, last *nodetest.Member // the first holder is in every quorum, and the last only in the last
		for _, member := range c.Members {
			switch staged.Plan.HolderIndex(member.ID()) {
			case 0:
				m = member
			case 2:
				last = member
			}
		}
		scratch := hsmtest.Fault(soft.NewMemory(soft.Options{}))
		giveScratch(m, scratch)
		m.Restart()

		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID(), Sharing: staged.Ref()})
		clustertest.Must(t, err)
		last.Crash()
		c.Approve(opened.ID, 1)
		virtualtime.Sleep(2 * time.Minute)
		if erasures, logins := scratch.Calls(hsmtest.OpInitialise), scratch.Calls(hsmtest.OpLogin); erasures != 2 || logins > 3 {
			t.Errorf("%d erasures and %d logins, want those of one proof", erasures, logins)
		}
		last.Start()
		c.Done(opened.ID)
	})
}
