package keys_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// untagged is a device that replaces the label and the tag of each key by its own, as a card does
// that writes the description of a key itself.
type untagged struct{ hsm.Device }

func (untagged) Close() error { return nil }

func (d untagged) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, _ hsm.Attributes) (hsm.Object, error) {
	return d.Device.Generate(ctx, slot, keyType, hsm.Attributes{Label: "SmartCard-HSM"})
}

func (d untagged) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	return d.Device.Unwrap(ctx, slot, blob, hsm.Attributes{Label: "SmartCard-HSM", Type: attributes.Type})
}

func startUntagged(t *testing.T) *clustertest.Fixture {
	return clustertest.Start(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener {
		device := untagged{soft.NewMemory(soft.Options{Slots: 40})}
		return func(context.Context) (hsm.Device, error) { return device, nil }
	}})
}

// Keys are recognised in a device that has lost their tags: by their public halves, and AES keys
// by their check values. No start loads them into further slots.
func TestKeysAreRecognisedWithoutTheirTags(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startUntagged(t)
		m := f.Members[0]
		names := []string{"p256", "ed", "rsa", "aes", "aes-2"}
		for i, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.Ed25519, hsm.RSA2048, hsm.AES128, hsm.AES128} {
			f.Create(m, names[i], keyType)
		}
		for range 3 {
			f.RestartReady(m)
			f.Eventually("all keys are proven, and nothing else is there", func() bool {
				o := clustertest.ObjectSummary(m.Node)
				return o.Loaded == len(names) && o.Unproven+o.Orphans+len(o.Quarantined) == 0 && len(f.Objects(m)) == len(names)
			})
			virtualtime.Sleep(2 * time.Minute)
			if n := len(f.Objects(m)); n != len(names) {
				t.Fatalf("%d objects of %d keys", n, len(names))
			}
		}
		f.CheckSign(m, "p256")

		f.RestartReady(m)
		for i, name := range []string{"p256", "aes"} {
			f.Destroy(m, name)
			if n := len(f.Objects(m)); n != len(names)-i-1 {
				t.Errorf("%s is destroyed, and the device has %d objects", name, n)
			}
		}
	})
}

// A device is wiped where all that it holds are keys of the cluster, with or without their tags.
func TestADeviceWithUntaggedKeysIsWiped(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startUntagged(t)
		m := f.Members[0]
		f.Create(m, "p256", hsm.ECDSAP256)
		f.Create(m, "aes", hsm.AES256)
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		if r := b.Post(m, "/v1/device/wipe", clustertest.WipeRequest(t, f.Operators[0], m)); r.Status != 200 {
			t.Errorf("%s", r.Body)
		}
	})
}

// The object of an adopted key stays where it is, as its owner's programs know it. It is not
// offered again, and is deleted at an operator's word only, also where the cluster's key is
// destroyed. From then on it keeps the device from being wiped.
func TestAnAdoptedObjectStays(t *testing.T) {
	t.Parallel()
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP384, hsm.AES256} {
		for _, where := range []string{"a slot that no node reserved", "a slot of the node"} {
			t.Run(string(keyType)+" in "+where, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { adoptedObjectStays(t, keyType, where == "a slot of the node") })
			})
		}
	}
}

func adoptedObjectStays(t *testing.T, keyType hsm.KeyType, reserved bool) {
	f := clustertest.Start(t, 1, nodetest.Options{})
	m := f.Members[0]
	f.Create(m, "first", hsm.Ed25519)
	file, _ := f.KeyOfExistingCard(keyType)
	_, slot := f.SpareSlot()
	if reserved {
		slot = 40
	}
	f.PutForeignObject(slot, keyType, clustertest.BlobOf(t, file))
	f.RestartReady(m)
	for range 2 { // the answer to the first was lost
		if _, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), slot, "k"); err != nil {
			t.Fatal(err)
		}
	}
	stays := func() bool {
		return slices.ContainsFunc(f.Objects(m), func(o hsm.Object) bool {
			return o.Slot == slot && o.Label == "owner" && string(o.Tag) == "owner's ID"
		})
	}
	for range 2 {
		f.Eventually("nothing is aside", func() bool { return len(clustertest.ObjectSummary(m.Node).Quarantined) == 0 })
		virtualtime.Sleep(2 * time.Minute)
		if o := clustertest.ObjectSummary(m.Node); !stays() || len(o.Quarantined) != 0 || len(o.ForeignCopies) != 1 || o.ForeignCopies[0].Slot != slot {
			t.Fatalf("it stays: %v; %+v", stays(), o)
		}
		f.RestartReady(m)
	}
	f.Eventually("the device is listed", func() bool { return len(clustertest.ObjectSummary(m.Node).ForeignCopies) == 1 })
	b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
	if d := clustertest.Decode[api.DeviceDetails](t, b.Get(m, "/v1/device")); len(d.Copies) != 1 || d.Copies[0].Label != "owner" ||
		d.Copies[0].Why != "it is k@1" {
		t.Errorf("device info: %+v", d.Copies)
	}
	f.Destroy(m, "k")
	f.Eventually("its owner has the only copy", func() bool { return len(clustertest.ObjectSummary(m.Node).Quarantined) == 1 })
	if r := b.Post(m, "/v1/device/wipe", clustertest.WipeRequest(t, f.Operators[0], m)); r.Status == 200 || !stays() {
		t.Errorf("the owner's only copy is gone, or would be: %s", r.Body)
	}
	if err := clustertest.KeysOf(m.Node).DeleteQuarantined(t.Context(), clustertest.Self(m.Node), slot); err != nil || stays() {
		t.Errorf("deleted: %v", err)
	}
}

// An object that the device fails to use keeps no key from being loaded.
func TestAnObjectThatFailsStopsNoRestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		file, _ := f.KeyOfExistingCard(hsm.AES128)
		_, slot := f.SpareSlot()
		f.PutForeignObject(slot, hsm.AES128, clustertest.BlobOf(t, file))
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpCMAC, Slot: slot, Times: -1})
		f.RestartReady(m)
		f.Eventually("the key is proven", func() bool { return clustertest.ObjectSummary(m.Node).Loaded == 1 })
		f.Destroy(m, "k")
	})
}
