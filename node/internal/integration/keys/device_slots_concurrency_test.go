package keys_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// hiccup lets a member's device fail for a moment. The node then lists the device again.
func hiccup(f *clustertest.Fixture, m *nodetest.Member) {
	f.T.Helper()
	m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1})
	f.Eventually("the device is missed", func() bool { return clustertest.ObjectSummary(m.Node).Slots == 0 })
	m.Device.Heal()
	f.AwaitDevice(m)
}

// stall delays the next call of an operation before it reaches the device.
func stall(m *nodetest.Member, op hsmtest.Op) (reached func() bool, release func()) {
	var began atomic.Bool
	held := make(chan struct{})
	m.Device.Hook(func(call hsmtest.Call) {
		if call.Op == op && began.CompareAndSwap(false, true) {
			<-held
		}
	}, nil)
	return began.Load, func() { close(held) }
}

// A use that is on its way to the device finds its own key in the slot or none, whatever
// happens to the key meanwhile.
func TestALateUseFindsNoOtherKey(t *testing.T) {
	t.Parallel()
	remove := func(f *clustertest.Fixture, m *nodetest.Member) { // as another program could
		for _, object := range f.Objects(m) {
			if err := m.Device.Unwrapped().Delete(f.T.Context(), object.Slot); err != nil {
				f.T.Fatal(err)
			}
		}
	}
	for name, leaves := range map[string]func(*clustertest.Fixture, *nodetest.Member){
		"the device was missed": hiccup,
		"a list does not show it": func(f *clustertest.Fixture, m *nodetest.Member) {
			remove(f, m)
			if err := listAnew(f.T.Context(), m.Node); err != nil {
				f.T.Fatal(err)
			}
		},
		"another use did not find it": func(f *clustertest.Fixture, m *nodetest.Member) {
			remove(f, m)
			f.CheckSign(m, "k")
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, nodetest.Options{Slots: 4})
				m := f.Members[0]
				f.Create(m, "k", hsm.Ed25519)
				reached, release := stall(m, hsmtest.OpSign)
				done := make(chan struct{})
				go func() {
					defer close(done)
					f.CheckSign(m, "k")
				}()
				f.Eventually("the use is on its way", reached)
				leaves(f, m)
				for i := range 8 {
					f.Create(m, fmt.Sprintf("other-%d", i), hsm.Ed25519)
				}
				for i := range 8 { // no slot may be empty
					f.CheckSign(m, fmt.Sprintf("other-%d", i))
				}
				release()
				<-done
			})
		})
	}
}

// An operation took its slot before the device was listed again, and then fails. It must
// not clear or release a slot that another key has now.
func TestALateFailureTouchesNoSlotOfOthers(t *testing.T) {
	t.Parallel()
	for name, failure := range map[string]error{
		"nobody knows how it ended": nil,
		"it did nothing":            &hsm.Error{Op: "generate", Device: "soft", Err: hsm.ErrStorage},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, nodetest.Options{})
				m := f.Members[0]
				create := func(name string) chan error {
					made := make(chan error, 1)
					go func() {
						_, err := m.CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.Ed25519})
						made <- err
					}()
					return made
				}
				m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpGenerate, Err: failure})
				reached, fail := stall(m, hsmtest.OpGenerate)
				late := create("late")
				f.Eventually("a creation is on its way", reached)
				hiccup(f, m)
				reached, goOn := stall(m, hsmtest.OpWrap)
				next := create("next")
				f.Eventually("the next one has its slot", reached)
				fail()
				if err := <-late; err == nil {
					t.Error("the device failed, and there is a key")
				}
				if err := <-create("third"); err != nil {
					t.Error(err)
				}
				goOn()
				if err := <-next; err != nil {
					t.Fatal(err)
				}
				f.AwaitReconciled(m)
				for _, name := range []string{"next", "third"} {
					f.CheckSign(m, name)
				}
			})
		})
	}
}

// Objects that are deleted while the device is being listed are not in the result.
func TestALateListFillsNoEmptySlot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		listed, failed := make(chan struct{}), make(chan struct{})
		var once atomic.Bool
		m.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpDelete && once.CompareAndSwap(false, true) {
				go func() {
					if err := listAnew(t.Context(), m.Node); err != nil {
						t.Error(err)
					}
				}()
				<-listed
			}
		}, func(call hsmtest.Call, _ error) {
			if call.Op == hsmtest.OpList {
				m.Device.Hook(nil, nil)
				close(listed)
				<-failed
			}
		})
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign}) // the proof fails
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.Ed25519}); err == nil {
			t.Error("there is a key without a proof")
		}
		close(failed)
		synctest.Wait() // until the list has been applied
		if objects := clustertest.ObjectSummary(m.Node); objects.Orphans+len(objects.Quarantined) > 0 || len(f.Objects(m)) > 0 {
			t.Errorf("%d objects are believed to be %+v", len(f.Objects(m)), objects)
		}
	})
}

// An adoption applies only to the object that was kept aside. If another operator deletes the
// object meanwhile and a key gets its slot, that key must not be adopted under a second name.
func TestALateAdoptionTakesNoOtherKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "first", hsm.AES256) // this reserves slots
		slot := f.Objects(m)[0].Slot + 5
		if _, err := m.Device.Unwrapped().Generate(t.Context(), slot, hsm.AES256, hsm.Attributes{Label: "theirs"}); err != nil {
			t.Fatal(err)
		}
		if err := listAnew(t.Context(), m.Node); err != nil {
			t.Fatal(err)
		}
		reached, release := stall(m, hsmtest.OpWrap)
		done := make(chan struct{})
		go func() {
			defer close(done)
			clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), slot, "adopted") // the object may be gone
		}()
		f.Eventually("the object is about to be wrapped", reached)
		if err := clustertest.KeysOf(m.Node).DeleteQuarantined(t.Context(), clustertest.Self(m.Node), slot); err == nil {
			t.Error("the object was deleted while it was adopted")
		}
		key := f.Create(m, "key", hsm.AES256)
		release()
		<-done
		sealed, err := m.Encrypt(t.Context(), key.Name(), []byte("plain"), nil)
		if err != nil {
			t.Fatal(err)
		}
		if adopted, err := m.Key(t.Context(), "adopted"); err == nil {
			if _, err := m.Decrypt(t.Context(), adopted.Name(), sealed.Ciphertext, nil); err == nil {
				t.Error("a key exists under a second name")
			}
		}
	})
}

// If a key's object was listed before the node's state had the key, a use does not load
// the key into the device again.
func TestAnObjectThatWasListedEarlyIsUsed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.Ed25519)
		before := f.Objects(m)
		if err := listedEarly(m.Node, "k"); err != nil {
			t.Fatal(err)
		}
		unwraps := 0
		m.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpUnwrap {
				unwraps++
			}
		}, nil)
		f.CheckSign(m, "k")
		if after := f.Objects(m); unwraps > 0 || len(after) != 1 || after[0].Slot != before[0].Slot {
			t.Errorf("unwrapped %d times: %v became %v", unwraps, before, after)
		}
	})
}

// The state knows the keys by now, and the reconciler has not looked yet.
func TestKeysThatWereListedEarlyMakeRoom(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := clustertest.Start(t, 1, nodetest.Options{Slots: 4}).Members[0]
		clustertest.MakeKeys(t, m, "old", 5)
		virtualtime.Sleep(time.Minute)
		listed := 0
		for key := range m.View().Keys("", "") {
			if listedEarly(m.Node, key.Name) == nil { // one is not in the device
				listed++
			}
		}
		if listed != 4 {
			t.Fatalf("%d keys were in the device", listed)
		}
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.ECDSAP256})
		clustertest.Must(t, err)
	})
}

// listedEarly makes a key's object look as if it had been listed before the node's
// state had the key, as at a start while the log is being replayed.
func listedEarly(n *node.Node, name string) error {
	key, version, err := keys.FindVersion(clustertest.LocalOf(n).View(), name)
	if err != nil {
		return err
	}
	return device.ListedEarlyForTest(clustertest.DeviceOf(n), key, version)
}
