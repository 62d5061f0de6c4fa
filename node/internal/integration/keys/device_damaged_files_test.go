package keys_test

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A damaged reservation of slots is reported. It causes no loss of a key and no deletion.
func TestDamagedSlotsAreSaid(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, content := range clustertest.SampleCases(t,
		map[string]string{"flipped": `{"format":1,"serial":"KC","runs":[[1,64]],"checksum":1}`,
			"empty": "", "cut": `{"format":1,"serial":"KC`, "out of order": `{"format":1,"serial":"x","runs":[[9,3]]}`}) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{})
				m := f.Follower()
				f.Create(m, "before", hsm.ECDSAP256)
				m.Crash()
				before := len(f.Objects(m))
				clustertest.WriteFile(m.Config.Memory, "slots", []byte(content))
				m.Start()
				f.Leader()
				f.AwaitDevice(m)
				f.Eventually("it is said", func() bool {
					return clustertest.HasWarning(t, f.Cluster, m, "on this node", `"slots"`, "quarantined", "no key is lost")
				})
				f.CheckSign(m, "before")
				f.Create(m, "after", hsm.ECDSAP256)
				f.AwaitReconciled(m)
				if got := len(f.Objects(m)); got != before+1 {
					t.Errorf("%d objects, and %d before", got, before)
				}
			})
		})
	}
}

// A node whose state does not have the newest keys yet keeps their objects aside, even if it
// does not know its slots either. When it has learned of the keys, the objects belong to them
// again. Until then nobody is told that they belong to no key, and nobody may delete them.
func TestObjectsKeptAsideTooEarlyAreTheirKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		if err := clustertest.TakeSnapshot(m.Node); err != nil {
			t.Fatal(err)
		}
		f.Create(m, "k", hsm.ECDSAP256)
		f.CrashAll()
		clustertest.WriteFile(m.Config.Memory, "slots", nil)
		clustertest.ForgetCommits(m)
		m.Start()
		f.Eventually("it has listed its object", func() bool {
			status, err := m.Node.Device(t.Context())
			if len(status.Objects.Quarantined) > 0 {
				t.Fatalf("a key's object is said to belong to none: %+v", status.Objects)
			}
			return err == nil && status.Objects.Undetermined == 1
		})
		objects := f.Objects(m)
		for _, object := range objects {
			if err := clustertest.KeysOf(m.Node).DeleteQuarantined(t.Context(), clustertest.Self(m.Node), object.Slot); !errors.Is(err, node.ErrNoLeader) {
				t.Errorf("delete the object in slot %d: %v", object.Slot, err)
			}
		}
		if left := len(f.Objects(m)); left != len(objects) {
			t.Errorf("%d objects are left of %d", left, len(objects))
		}
		for _, other := range f.Members {
			if other != m {
				other.Start()
			}
		}
		f.Leader()
		f.Eventually("it has heard of the key", func() bool {
			_, known := m.View().Key("k")
			return known
		})
		f.CheckSign(m, "k")
		f.AwaitReconciled(m)
	})
}

// If the file of rejected PINs is empty, cut off or changed, it is unknown which PINs the
// device has rejected: none is sent.
func TestWithoutTheRejectedPINsNoneIsSent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, device := startMoody(t)
		m.Close()
		m.Config.Device.PIN = source(clustertest.WrongPIN)
		device.out.Store(true)
		m.Start()
		_ = logIn(t.Context(), m.Node)
		synctest.Wait()
		m.Close()
		whole := clustertest.ReadFile(m.Config.Memory, "pin-rejected")
		if len(whole) == 0 {
			t.Fatal("no PIN was rejected: the test needs one")
		}
		left := tries(f, m)
		mark := bytes.Index(whole, []byte(`"hash": "`))
		for name, content := range map[string][]byte{
			"empty": {}, "cut": whole[:len(whole)/2], "without its end": whole[:len(whole)-3], "no object": []byte("{}"),
			"without marks": append(bytes.Clone(whole[:bytes.Index(whole, []byte(`"marks"`))]), `"marks": []}`...),
			"a short mark":  slices.Concat(whole[:mark+9], whole[mark+11:]),
		} {
			clustertest.WriteFile(m.Config.Memory, "pin-rejected", content)
			m.Start()
			for range 3 {
				err := logIn(t.Context(), m.Node)
				if err == nil || !strings.Contains(err.Error(), `"pin-rejected"`) || !strings.Contains(err.Error(), "remove the file") {
					t.Errorf("%s: log in: %v", name, err)
				}
			}
			synctest.Wait()
			f.Leader()
			f.Eventually("the device's state says it", func() bool {
				status, err := m.Node.Device(t.Context())
				return err == nil && status.Err != nil && strings.Contains(status.Err.Error(), `"pin-rejected"`)
			})
			m.Close()
			if got := tries(f, m); got != left {
				t.Fatalf("%s: a PIN was sent: %d tries left, and %d before", name, got, left)
			}
		}
	})
}
