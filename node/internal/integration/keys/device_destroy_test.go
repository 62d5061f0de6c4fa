package keys_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A destroyed key stays destroyed, in whatever way its copies come back to a device or to a node:
// after a restart, after the restore of a survivor, and after a restore from a backup that has it as destroyed.
func TestADestroyedKeyStaysDestroyed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for way, begin := range map[string]func(*testing.T, *nodetest.Cluster, []byte){
		"restart": func(_ *testing.T, c *nodetest.Cluster, _ []byte) {
			for _, m := range c.Members {
				m.Start()
			}
		},
		"survivor": func(t *testing.T, c *nodetest.Cluster, _ []byte) {
			clustertest.RestoreSurvivors(t, c, c.Members[0])
		},
		"restore": func(t *testing.T, c *nodetest.Cluster, file []byte) {
			for _, m := range c.Members {
				clustertest.LoseLog(m.Config.Memory)
			}
			clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
		},
	} {
		for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256} {
			t.Run(way+", "+string(keyType), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { staysDestroyed(t, keyType, begin) })
			})
		}
	}
}

func staysDestroyed(t *testing.T, keyType hsm.KeyType, begin func(*testing.T, *nodetest.Cluster, []byte)) {
	f := clustertest.Start(t, 3, nodetest.Options{})
	m := f.Members[0]
	f.Create(m, "there", keyType)
	f.Create(m, "gone", keyType)
	blob, tag := clustertest.CommittedBlob(t, m, "gone"), tagOf(f, m, "gone")
	f.Destroy(m, "gone")
	file := clustertest.Backup(t, f.Cluster)
	virtualtime.Sleep(5 * time.Second) // the members store what the others have
	f.CrashAll()

	device, far := f.SpareSlot()
	for slot, tag := range map[hsm.Slot][]byte{40: tag, 41: nil, far: nil} { // the first two are slots of the node
		if _, err := device.Unwrap(t.Context(), slot, blob, hsm.Attributes{Label: "old", Tag: tag, Type: keyType}); err != nil {
			t.Fatal(err)
		}
	}
	begin(t, f.Cluster, file)
	f.Leader()
	f.AwaitDevice(m)
	f.Eventually("only the copy elsewhere is left", func() bool {
		return !slices.ContainsFunc(f.Objects(m), func(o hsm.Object) bool { return o.Slot == 40 || o.Slot == 41 }) &&
			len(clustertest.ObjectSummary(m.Node).Quarantined) == 1
	})
	if _, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), far, "again"); !errors.Is(err, fsm.Exists) ||
		!strings.Contains(err.Error(), "gone@1, which is destroyed") {
		t.Errorf("adopted: %v", err)
	}
	spec := clustertest.ImportSpec("again", blob)
	spec.Type = string(keyType)
	if _, err := m.Client().ImportKey(t.Context(), spec); !errors.Is(err, fsm.Exists) || !strings.Contains(err.Error(), "gone@1, which is destroyed") {
		t.Errorf("imported: %v", err)
	}
	if key, _ := m.View().Key("gone"); key != nil {
		if v, _ := m.View().Version(key.ID, 1); v.State != fsm.Destroyed {
			t.Errorf("it is %s", v.State)
		}
	}
}

// tagOf returns the tag of a key's object in a member's device.
func tagOf(f *clustertest.Fixture, m *nodetest.Member, name string) []byte {
	f.T.Helper()
	key, _ := m.View().Key(name)
	for _, object := range f.Objects(m) {
		if request, ours := clustertest.RequestOf(object); ours && request == fsm.RequestID(key.ID) {
			return object.Tag
		}
	}
	f.T.Fatalf("the device does not hold %s", name)
	return nil
}

// tagNow returns the tag that an object for this request gets in the current state.
func tagNow(n *node.Node, request fsm.RequestID) []byte {
	return clustertest.DeviceOf(n).NewTag(clustertest.LocalOf(n).View(), request).Bytes()
}

// A key is destroyed while it is being loaded into a device that has already confirmed
// that it does not hold the key. The key is not in the device afterwards.
func TestDestroyedWhileItIsLoaded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Slots: 3})
		m := f.Members[0]
		for _, name := range []string{"a", "b", "c", "d", "e"} {
			f.Create(m, name, hsm.Ed25519)
		}
		in := func(name string) bool {
			for _, o := range f.Objects(m) {
				if o.Label == name+"@1" {
					return true
				}
			}
			return false
		}
		name := "a"
		for in(name) {
			name = string(name[0] + 1)
		}
		key, err := m.Key(t.Context(), name)
		if err != nil {
			t.Fatal(err)
		}
		goOn, signed := clustertest.PauseSignAt(t, m, key, hsmtest.OpUnwrap)
		m.Device.Hook(nil, nil)
		if err := clustertest.DeleteAfter(t.Context(), m.Node, name, time.Millisecond); err != nil {
			t.Fatal(err)
		}
		row, _ := m.View().Key(name)
		f.Eventually("the device has confirmed", func() bool {
			version, _ := m.View().Version(row.ID, 1)
			return version.State == fsm.Destroyed
		})
		close(goOn)
		if err := <-signed; !errors.Is(err, fsm.WrongState) {
			t.Errorf("a destroyed key was used: %v", err)
		}
		if in(name) {
			t.Error("a destroyed key was put back into the device")
		}
	})
}

// A node that starts replays its log. While its state is older than a Destroy, it may
// load the key again. The device may have confirmed long ago that it does not hold the
// key, and is not asked again.
func TestADestroyedKeyThatCameBackIsDeleted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Policy: fsm.Policy{Copies: 3}})
		m := f.Follower()
		f.Create(m, "k", hsm.ECDSAP256)
		f.Create(m, "other", hsm.ECDSAP256)
		key, _ := m.View().Key("k")
		version, _ := m.View().Version(key.ID, 1)
		blob, tag := version.Material.Blob, tagNow(m.Node, version.Request)
		if err := clustertest.DeleteAfter(t.Context(), m.Node, "k", time.Millisecond); err != nil {
			t.Fatal(err)
		}
		f.Eventually("every device has confirmed", func() bool {
			version, _ := m.View().Version(key.ID, 1)
			return version.State == fsm.Destroyed
		})
		last := f.Objects(m)[0].Slot
		if _, err := m.Device.Unwrapped().Unwrap(t.Context(), last+1, blob, hsm.Attributes{Label: "k@1", Tag: tag}); err != nil {
			t.Fatal(err)
		}
		if err := listAnew(t.Context(), m.Node); err != nil {
			t.Fatal(err)
		}
		f.Eventually("the destroyed key is gone from the device, and the other one is not", func() bool {
			objects := f.Objects(m)
			return len(objects) == 1 && objects[0].Label == "other@1"
		})
		f.CheckSign(m, "other")
	})
}
