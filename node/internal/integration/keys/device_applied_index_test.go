package keys_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestMarkIsOnDiskBeforeADestroyedKeyIsDeleted(t *testing.T) {
	t.Parallel()
	f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir()})
	m := f.Members[0]
	for _, name := range []string{"a", "b", "c"} { // the mark is also written at other times
		f.Create(m, name, hsm.Ed25519)
		f.AwaitReconciled(m) // the copy with which the key was proven is deleted too, but not because of an entry
		row, _ := m.View().Key(name)
		looked := atDeletion(m, func() {
			stone, _ := m.View().Tombstone(row.ID, 1)
			if mark := clustertest.AppliedIndexOnDisk(t, m.Config.Dir); mark < stone.Index {
				t.Errorf("%s is deleted for entry %d, and the mark is at %d", name, stone.Index, mark)
			}
		})
		if err := clustertest.DeleteAfter(t.Context(), m.Node, name, time.Millisecond); err != nil {
			t.Fatal(err)
		}
		<-looked
		f.Eventually("it is confirmed", func() bool { stone, _ := m.View().Tombstone(row.ID, 1); return len(stone.Awaiting) == 0 })
		m.Device.Hook(nil, nil)
	}
}

func TestMarkIsOnDiskBeforeAnAbortedObjectIsDeleted(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	f := clustertest.Start(t, 1, nodetest.Options{Dir: t.TempDir(), Slots: smallDevice.Slots})
	m := f.Members[0]
	for i := range byte(2) {
		f.CrashDuring(m, hsmtest.Plan{Op: hsmtest.OpWrap}, func(ctx context.Context) {
			m.CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.Ed25519, RequestID: clustertest.RequestID(i + 1)})
		})
		m.Device.Unwrapped().Close()
		device, err := soft.Open(soft.Options{Path: m.DeviceFile(), Seal: m.Seal, Slots: smallDevice.Slots})
		if err != nil {
			t.Fatal(err)
		}
		m.Device = hsmtest.Fault(device)
		m.Config.Device.Device = m.Device
		opened := make(chan struct{})
		looked := atDeletion(m, func() {
			<-opened
			abort, _ := m.View().Aborted(clustertest.RequestID(i + 1))
			if mark := clustertest.AppliedIndexOnDisk(t, m.Config.Dir); mark < abort.Index {
				t.Errorf("an object is deleted for entry %d, and the mark is at %d", abort.Index, mark)
			}
		})
		f.Network.Resume(m.Host)
		if m.Node, err = node.Open(t.Context(), m.Config); err != nil {
			t.Fatal(err)
		}
		close(opened)
		<-looked
		f.AwaitReconciled(m)
		m.Device.Hook(nil, nil)
	}
}

// atDeletion calls look before a member's device deletes its next object.
func atDeletion(m *nodetest.Member, look func()) <-chan struct{} {
	looked := make(chan struct{})
	var once sync.Once
	m.Device.Hook(func(call hsmtest.Call) {
		if call.Op == hsmtest.OpDelete {
			once.Do(func() {
				look()
				close(looked)
			})
		}
	}, nil)
	return looked
}
