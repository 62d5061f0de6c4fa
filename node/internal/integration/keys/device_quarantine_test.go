package keys_test

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// TestAnOldStateDeletesNothing puts a data folder back to an old copy. The device holds
// keys that the copy does not know: none is deleted.
func TestAnOldStateDeletesNothing(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
	m := f.Members[0]
	f.Create(m, "before", hsm.ECDSAP256)
	m.Close()
	saved := t.TempDir()
	if err := os.CopyFS(saved, os.DirFS(m.Config.Dir)); err != nil {
		t.Fatal(err)
	}
	m.Start()
	f.Leader()
	for i := range 10 {
		if _, err := m.Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "before", Labels: map[string]string{"n": fmt.Sprint(i)}}); err != nil {
			t.Fatal(err)
		}
	}
	f.AwaitDevice(m)
	for i := range 3 {
		f.Create(m, fmt.Sprintf("lost-%d", i), hsm.ECDSAP256)
	}
	m.Close()
	if err := os.RemoveAll(m.Config.Dir); err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(m.Config.Dir, os.DirFS(saved)); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(m.Config.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	device, err := soft.Open(soft.Options{Path: m.DeviceFile(), Seal: m.Seal})
	if err != nil {
		t.Fatal(err)
	}
	m.Device = hsmtest.Fault(device)
	m.Config.Device = hsm.Token{Device: m.Device} // nobody uses the device until its PIN is entered
	if m.Node, err = node.Open(t.Context(), m.Config); err != nil {
		t.Fatal(err)
	}
	f.Leader()
	for i := range 40 { // the state's index must pass those of the objects
		if _, err := m.Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "before", Labels: map[string]string{"n": fmt.Sprint(i)}}); err != nil {
			t.Fatal(err)
		}
	}
	if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(nodetest.PIN)); err != nil {
		t.Fatal(err)
	}
	f.AwaitDevice(m)
	time.Sleep(500 * time.Millisecond) // time for a wrong sweep to delete something
	f.Eventually("three keys are kept aside", func() bool { return len(clustertest.ObjectSummary(m.Node).Quarantined) == 3 })
	if n := len(f.Objects(m)); n != 4 {
		t.Fatalf("%d objects in the device, want 4", n)
	}
	f.CheckSign(m, "before")

	// An operator can make them keys again.
	aside := clustertest.ObjectSummary(m.Node).Quarantined[0]
	if _, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), aside.Slot, "found"); err != nil {
		t.Fatal(err)
	}
	clustertest.Must(t, clustertest.ErrOf(m.Client().KeyEnable(t.Context(), api.KeyRequest{Key: "found"})))
	f.CheckSign(m, "found")
	if n := len(clustertest.ObjectSummary(m.Node).Quarantined); n != 2 {
		t.Fatalf("%d are still aside", n)
	}
}

func TestForeignObjectsAreLeftAlone(t *testing.T) {
	t.Parallel()
	t.Run("a device that finds objects by their tags", func(t *testing.T) { leavesForeignObjects(t, true) })
	t.Run("a device that only lists all objects", func(t *testing.T) { leavesForeignObjects(t, false) })
}

func leavesForeignObjects(t *testing.T, searches bool) {
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Slots: 6})
		m, ctx := f.Members[0], t.Context()
		m.Close()
		inside := m.Device.Unwrapped()
		f.Objects(m) // logs in
		for slot, tag := range map[hsm.Slot][]byte{
			2: nil,                                        // of another program
			3: []byte("short"),                            // of nobody
			4: tagFor(clustertest.RequestID(5), 7, 1),     // of another incarnation
			5: tagFor(clustertest.RequestID(6), 1, 1<<40), // in a slot that was not reserved, with a future index
		} {
			if _, err := inside.Generate(ctx, slot, hsm.Ed25519, hsm.Attributes{Label: "foreign", Tag: tag}); err != nil {
				t.Fatal(err)
			}
		}
		if !searches {
			m.Config.Device.Device = struct{ hsm.Device }{m.Device} // no hsm.Searcher, like cards and tokens
		}
		m.Start()
		f.Leader()
		f.AwaitDevice(m)
		for i := range 5 { // two slots are left, and keys come and go in them
			f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
		}
		for i := range 5 {
			f.CheckSign(m, fmt.Sprintf("key-%d", i))
		}
		virtualtime.Sleep(2 * time.Minute)
		aside := clustertest.ObjectSummary(m.Node).Quarantined
		if len(aside) != 4 {
			t.Fatalf("kept aside: %+v", aside)
		}
		if err := clustertest.DeleteAfter(ctx, m.Node, "key-0", time.Millisecond); err != nil { // nor are they deleted together with a key
			t.Fatal(err)
		}
		virtualtime.Sleep(2 * time.Minute)
		if n := len(clustertest.ObjectSummary(m.Node).Quarantined); n != 4 {
			t.Fatalf("%d are aside, want 4", n)
		}
		bob := clustertest.AddUser(f, "bob", []string{""}, fsm.AllVerbs)
		if err := clustertest.KeysOf(m.Node).DeleteQuarantined(ctx, bob, aside[0].Slot); !errors.Is(err, fsm.NotAllowed) {
			t.Fatalf("a client deletes: %v", err)
		}
		operator, err := clustertest.CallerOf(m.Node, f.Operators[0].Public().Fingerprint())
		if err != nil {
			t.Fatal(err)
		}
		if err := clustertest.KeysOf(m.Node).DeleteQuarantined(ctx, operator, aside[0].Slot); err != nil {
			t.Fatal(err)
		}
		if err := clustertest.KeysOf(m.Node).DeleteQuarantined(ctx, operator, 1); !errors.Is(err, fsm.NotFound) {
			t.Fatalf("delete a key's object: %v", err)
		}
		if n := len(clustertest.ObjectSummary(m.Node).Quarantined); n != 3 {
			t.Fatalf("%d are aside, want 3", n)
		}
	})
}

func tagFor(request fsm.RequestID, incarnation, index uint64) []byte {
	return device.TagForTest(request, incarnation, index)
}

// An object that a creation with unknown outcome has left is soon aborted, and is never listed as kept aside. A
// refusal that names it would send the operator to an empty list, or to a wipe by hand.
func TestAFailedCreationDoesNotBlockAnInitialisation(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		f.Create(m, "first", hsm.ECDSAP256)
		f.Network.Partition(m.Host, f.Leader().Host)
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256})
		if o := clustertest.ObjectSummary(m.Node); !errors.Is(err, node.ErrOutcomeUnknown) || o.Orphans != 1 {
			t.Fatalf("%+v: %v", o, err)
		}
		f.Network.HealAll()
		f.Eventually("the node has a leader again", func() bool {
			err = clustertest.DeviceOf(m.Node).CheckSafeToErase(t.Context())
			return !errors.Is(err, node.ErrNoLeader)
		})
		clustertest.Must(t, err)
	})
}
