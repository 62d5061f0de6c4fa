package keys_test

import (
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
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// wakesUnderLocks reports whether upkeep can be woken by a goroutine that holds
// its lock and that of the slots.
func wakesUnderLocks(n *node.Node) bool {
	return device.WakesUnderLocksForTest(clustertest.DeviceOf(n))
}

// If the proof of one spare object fails, the other spare objects are still deleted.
func TestEverySpareGoesThoughOneProofFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		const count = 3
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpDelete, Times: -1})
		for i := range count { // each key leaves the copy with which it was proven
			f.Create(m, fmt.Sprintf("k%d", i), hsm.Ed25519)
		}
		m.Crash()
		m.Start()
		// Prove the keys first, so that the next signature is the proof of a spare. If a key's own proof
		// failed instead, the node would retry after a minute, which is also the test's time limit.
		for i := range count {
			f.CheckSign(m, fmt.Sprintf("k%d", i))
		}
		synctest.Wait()
		if held := len(f.Objects(m)); held != 2*count {
			t.Fatalf("%d objects of %d keys", held, count)
		}
		m.Device.Heal()
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign})
		f.AwaitReconciled(m)
		if m.Device.Pending() != 0 {
			t.Error("no proof failed")
		}
	})
}

// Upkeep checks the slots under its own lock, and an enumeration wakes upkeep under the
// lock of the slots: neither may wait for the other.
func TestUpkeepIsWokenUnderAnyLock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		if !wakesUnderLocks(f.Members[0].Node) {
			t.Error("waking upkeep waits for a lock")
		}
	})
}

// A key that was just made is in the device of its maker: it is not also loaded
// there from its blob.
func TestUpkeepLeavesACreationAlone(t *testing.T) {
	t.Parallel()
	f := clustertest.Start(t, 1, nodetest.Options{})
	m := f.Members[0]
	var unwrapped atomic.Int32
	m.Device.Hook(func(call hsmtest.Call) {
		if call.Op == hsmtest.OpUnwrap {
			unwrapped.Add(1)
		}
	}, nil)
	const keys = 200
	for i := range keys {
		f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
	}
	f.AwaitReconciled(m)
	if n := unwrapped.Load(); n != keys { // once for the proof of each key
		t.Errorf("%d unwraps for %d keys", n, keys)
	}
}

// If a device cannot write, it is tried again after some time, and not for each key. It
// holds all keys soon after it can write again.
func TestADeviceThatCannotWriteIsTriedAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const count, full = 100, 3 * time.Minute
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Members[0]
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpUnwrap, Times: -1, Err: &hsm.Error{Op: "unwrap", Device: "soft", Err: hsm.ErrStorage}})
		for i := range count {
			f.Create(f.Members[1], fmt.Sprintf("k%d", i), hsm.ECDSAP256)
		}
		before := m.Device.Calls(hsmtest.OpUnwrap)
		virtualtime.Sleep(full)
		if tries := m.Device.Calls(hsmtest.OpUnwrap) - before; tries < 10 || tries > int(full/time.Second) {
			t.Errorf("it was tried %d times in %v", tries, full)
		}
		if p := m.RestoreProgress(); p.Done+p.Failed == count {
			t.Errorf("the progress is %+v: each key was tried", p)
		}
		m.Device.Heal()
		virtualtime.Sleep(5 * time.Second)
		if p := m.RestoreProgress(); p.Done != count || p.Failed != 0 {
			t.Errorf("5 s after it can write again: %+v", p)
		}
	})
}
