package keys_test

import (
	"context"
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
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// TestOtherDevicesLoadKeysWhenNoMoreAreMade makes one key after the other for ten seconds. Some of
// them want two copies.
func TestOtherDevicesLoadKeysWhenNoMoreAreMade(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		maker, other := f.Leader(), f.Follower()
		count, copied := 0, 0
		unwrapped := other.Device.Calls(hsmtest.OpUnwrap)
		for began := time.Now(); time.Since(began) < 10*time.Second; virtualtime.Sleep(50 * time.Millisecond) {
			count++
			spec := node.KeySpec{Name: fmt.Sprintf("key-%d", count), Type: hsm.Ed25519}
			if count%50 == 0 {
				spec.Copies = 3
				copied++
			}
			key, err := maker.CreateKey(t.Context(), spec)
			if err != nil {
				t.Fatal(err)
			}
			info, err := maker.Client().KeyShow(t.Context(), api.KeyQuery{Key: key.Name()})
			if err != nil || len(info.Versions[0].HeldBy) < spec.Copies {
				t.Fatalf("%s is acknowledged, and held by %d devices, not %d: %v", spec.Name, len(info.Versions[0].HeldBy), spec.Copies, err)
			}
		}
		const early = 2 // the first key, and one more that may be taken for a single one
		if n := other.Device.Calls(hsmtest.OpUnwrap) - unwrapped; n < copied || n > copied+early {
			t.Errorf("%d of %d keys were loaded while others were made, want %d with copies", n, count, copied)
		}
		if p := other.RestoreProgress(); p.Total < count-1 || p.Done > copied+early {
			t.Errorf("progress while keys are made: %+v", p)
		}
		virtualtime.Sleep(5 * time.Second)
		if p, covered := other.RestoreProgress(), maker.View().VersionsPerNode()[other.ID()]; p.Total != count || p.Done != count || covered != count {
			t.Errorf("after a pause: %+v, %d covered, want %d", p, covered, count)
		}
	})
}

// loadAgain loads a key that is already in the device into another slot, as
// happens when a load and the creation of the key coincide.
func loadAgain(ctx context.Context, n *node.Node, name string) error {
	key, version, err := keys.FindVersion(clustertest.LocalOf(n).View(), name)
	if err != nil {
		return err
	}
	return device.LoadAgainForTest(ctx, clustertest.DeviceOf(n), key, version)
}

// TestEveryDeviceFaultInALoad uses a key that is not in the device. Either the key is
// loaded despite the fault, or the use fails. Another key never answers.
func TestEveryDeviceFaultInALoad(t *testing.T) {
	t.Parallel()
	for _, op := range []hsmtest.Op{hsmtest.OpUnwrap, hsmtest.OpSign, hsmtest.OpDelete} {
		for _, flavour := range []hsmtest.Flavour{hsmtest.NotDone, hsmtest.DoneButFailed} {
			t.Run(fmt.Sprintf("%s %d", op, flavour), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := clustertest.Start(t, 1, nodetest.Options{Slots: 3})
					m := f.Members[0]
					for i := range 6 {
						f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
					}
					m.Device.Plan(hsmtest.Plan{Op: op, Flavour: flavour})
					for i := range 6 {
						key, err := m.Key(t.Context(), fmt.Sprintf("key-%d", i))
						if err != nil {
							t.Fatal(err)
						}
						if signature, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(key)); err == nil {
							clustertest.Verify(t, key.Public(), signature)
						}
					}
					m.Device.Heal()
					virtualtime.Sleep(2 * time.Minute)
					for i := range 6 {
						f.CheckSign(m, fmt.Sprintf("key-%d", i))
					}
					if o := clustertest.ObjectSummary(m.Node); o.Orphans+len(o.Quarantined) > 0 {
						t.Fatalf("left behind: %+v", o)
					}
				})
			})
		}
	}
}

func TestCrashBetweenEvictionAndLoad(t *testing.T) { // 22
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Slots: 2})
		m := f.Members[0]
		for i := range 4 {
			f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
		}
		f.CheckSign(m, "key-3")
		f.CrashDuring(m, hsmtest.Plan{Op: hsmtest.OpUnwrap}, func(ctx context.Context) {
			for i := range 4 {
				if key, err := m.Key(ctx, fmt.Sprintf("key-%d", i)); err == nil {
					key.WithContext(ctx).Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(key))
				}
			}
		})
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
		for i := range 4 {
			f.CheckSign(m, fmt.Sprintf("key-%d", i))
		}
	})
}

func TestARestoreGoesOnWhereItWasCutOff(t *testing.T) { // 16
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const count = 20
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		for i := range count {
			f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
		}
		m.Close()
		m.NewDevice()
		m.Start()
		f.Eventually("the blank device is known", func() bool {
			row, _ := f.Leader().View().Member(m.ID())
			return row.Device != nil && row.Device.State == string(hsm.Blank)
		})
		f.CheckSign(m, "key-3") // in another node's device
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpUnwrap, Flavour: hsmtest.Slow, Delay: time.Second, Times: -1})
		f.Provision(m)
		f.Eventually("half of the keys are back", func() bool { return len(f.Objects(m)) >= count/2 })
		progress := m.RestoreProgress()
		m.Crash()
		m.Device.Heal()
		back := len(f.Objects(m))
		if back == count || progress.Total != count || progress.Done > back {
			t.Fatalf("progress half way, with %d keys back: %+v", back, progress)
		}
		before := m.Device.Calls(hsmtest.OpUnwrap)
		m.Start()
		f.AwaitReconciled(m)
		f.Eventually("all keys are covered", func() bool {
			return m.RestoreProgress().Done == count && m.View().VersionsPerNode()[m.ID()] == count
		})
		if unwraps := m.Device.Calls(hsmtest.OpUnwrap) - before; unwraps != count-back {
			t.Fatalf("%d keys were unwrapped after the restart, but %d were there already and only had to be proven", unwraps, back)
		}
		for i := range count {
			f.CheckSign(m, fmt.Sprintf("key-%d", i))
		}
	})
}

// TestAKeyThatIsHereIsNotUnwrappedAgain starts a node from a snapshot while it reaches no
// other member. Its device has objects of keys that its state does not have yet. When the
// state has the keys, the objects are proven in place.
func TestAKeyThatIsHereIsNotUnwrappedAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		const count = 10
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		m.Config.Timing.SnapshotAfter = 1
		m.Restart()
		f.AwaitDevice(m)
		virtualtime.Sleep(2 * time.Minute) // a snapshot is taken
		m.Close()
		m.Config.Timing.SnapshotAfter = 0
		m.Start()
		f.AwaitDevice(m)
		for i := range count {
			f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
		}
		m.Crash()
		f.Network.Isolate(m.Host)
		clustertest.ForgetCommits(m)
		before := m.Device.Calls(hsmtest.OpUnwrap)
		m.Start()
		f.Eventually("the device is listed", func() bool { return clustertest.ObjectSummary(m.Node).Orphans == count })
		for _, other := range f.Members { // the log must be there well before a read
			f.Network.Delay(m.Host, other.Host, 50*time.Millisecond)
		}
		f.Network.HealAll()
		f.AwaitReconciled(m)
		f.Eventually("all keys are proven", func() bool { return m.RestoreProgress().Done == count })
		if unwraps := m.Device.Calls(hsmtest.OpUnwrap) - before; unwraps != 0 {
			t.Errorf("%d of %d keys that are in the device were unwrapped again", unwraps, count)
		}
	})
}

// TestAnObjectThatIsListedDuringALoadGoes lets a proof fail once. The slot is then listed
// again while the key is loaded into another slot.
func TestAnObjectThatIsListedDuringALoadGoes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.Ed25519)
		m.Crash()
		m.Device.Plan(
			hsmtest.Plan{Op: hsmtest.OpSign},
			hsmtest.Plan{Op: hsmtest.OpList, Skip: 1, Flavour: hsmtest.Slow, Delay: 10 * time.Second},
			hsmtest.Plan{Op: hsmtest.OpUnwrap, Flavour: hsmtest.Slow, Delay: 20 * time.Second})
		m.Start()
		f.Eventually("the proof has failed and the device is listed again", func() bool { return m.Device.Pending() == 1 })
		f.CheckSign(m, "k") // loaded from its blob
		f.AwaitReconciled(m)
		f.CheckSign(m, "k")
	})
}

// Upkeep deletes destroyed keys from a list that may be outdated when it reaches a slot.
// Here a key is destroyed while it is being loaded into the device. Upkeep lists it, but the
// load removes it first. The slot is then free or has another key, and must not be cleared.
func TestADeletionByAnOldListTakesNoSlotOfOthers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, next := range []string{"nothing", "another key"} {
		t.Run(next+" is in the slot", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{})
				m := f.Follower()
				destroyed := func() bool {
					key, ok := m.View().Key("k")
					if !ok {
						return false
					}
					version, _ := m.View().Version(key.ID, 1)
					return !version.State.Live()
				}
				const loaded, listed, cleared, known = 1, 2, 3, 4
				var stage atomic.Int32
				m.Device.Hook(func(call hsmtest.Call) {
					if call.Op == hsmtest.OpDelete && stage.Load() == known {
						t.Errorf("slot %d was cleared, where no destroyed key is", call.Slot)
					}
				}, func(call hsmtest.Call, _ error) {
					switch {
					case call.Op == hsmtest.OpUnwrap && stage.CompareAndSwap(0, loaded):
						if err := clustertest.DeleteAfter(t.Context(), m.Node, "k", time.Millisecond); err != nil {
							t.Error(err)
						}
						f.Eventually("the device is listed", func() bool { return stage.Load() == listed })
					case call.Op == hsmtest.OpList && destroyed() && stage.CompareAndSwap(loaded, listed):
						f.Eventually("the slot is cleared", func() bool { return stage.Load() == cleared })
						if next != "nothing" {
							f.Create(m, "next", hsm.Ed25519)
						}
						stage.Store(known)
					case call.Op == hsmtest.OpDelete:
						stage.CompareAndSwap(listed, cleared)
					}
				})
				f.Create(f.Leader(), "k", hsm.Ed25519)
				f.Eventually("the list is known", func() bool { return stage.Load() == known })
				synctest.Wait() // until upkeep has worked through the list
				m.Device.Hook(nil, nil)
				for i := range 3 {
					name := fmt.Sprintf("later-%d", i)
					f.Create(m, name, hsm.Ed25519)
					f.CheckSign(m, name)
				}
				f.AwaitReconciled(m)
			})
		})
	}
}

// A key may be committed while its creator is still waiting. Then upkeep may load the
// key, although the device has the object from the creation. One of the two is deleted.
func TestALoadThatMeetsTheCreationLeavesOneObject(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		if err := loadAgain(t.Context(), m.Node, "k"); err != nil {
			t.Fatal(err)
		}
		f.AwaitReconciled(m)
		f.CheckSign(m, "k")
	})
}
