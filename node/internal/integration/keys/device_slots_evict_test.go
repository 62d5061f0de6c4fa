package keys_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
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
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// small is a device with memory for a number of keys. In some cards a deletion frees none of it,
// until something else does.
type small struct {
	hsm.Device
	tells bool // Info says how much is free

	mu    sync.Mutex
	free  int
	frees bool // at a deletion
}

func (*small) Close() error { return nil }

func (d *small) Info(ctx context.Context) (hsm.Info, error) {
	info, err := d.Device.Info(ctx)
	d.mu.Lock()
	defer d.mu.Unlock()
	if info.FreeBytes = -1; d.tells {
		info.FreeBytes = 500 * d.free
	}
	return info, err
}

func (d *small) put(do func() (hsm.Object, error)) (hsm.Object, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.free == 0 {
		return hsm.Object{}, &hsm.Error{Op: "put", Device: "small", Err: hsm.ErrFull}
	}
	object, err := do()
	if err == nil {
		d.free--
	}
	return object, err
}

func (d *small) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes) (hsm.Object, error) {
	return d.put(func() (hsm.Object, error) { return d.Device.Generate(ctx, slot, keyType, attributes) })
}

func (d *small) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	return d.put(func() (hsm.Object, error) { return d.Device.Unwrap(ctx, slot, blob, attributes) })
}

func (d *small) Delete(ctx context.Context, slot hsm.Slot) error {
	err := d.Device.Delete(ctx, slot)
	d.mu.Lock()
	defer d.mu.Unlock()
	if err == nil && d.frees {
		d.free++
	}
	return err
}

// Where deleting keys makes no room for another one, a node stops deleting them.
func TestADeviceThatFreesNothingKeepsItsKeys(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, tells := range []bool{true, false} {
		t.Run(fmt.Sprintf("it tells its free memory: %v", tells), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const keys = 60
				d := &small{Device: soft.NewMemory(soft.Options{}), tells: tells, free: keys + 1, frees: true}
				f := clustertest.Start(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener {
					return func(context.Context) (hsm.Device, error) { return d, nil }
				}})
				m := f.Members[0]
				for i := range keys + 10 { // keys are evicted while that makes room
					f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
				}
				if n := len(f.Objects(m)); n < keys {
					t.Fatalf("%d keys are in a device for %d", n, keys)
				}
				d.mu.Lock()
				d.frees = false
				d.mu.Unlock()
				for i := range 20 {
					if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: fmt.Sprintf("late-%d", i), Type: hsm.Ed25519}); i > 0 &&
						!errors.Is(err, hsm.ErrFull) {
						t.Fatalf("created: %v", err)
					}
					virtualtime.Sleep(time.Minute)
				}
				if n := len(f.Objects(m)); n < keys/2 {
					t.Errorf("%d keys are left in the device of %d", n, keys)
				}

				d.mu.Lock()
				d.frees, d.free = true, keys+1-len(f.Objects(m))
				d.mu.Unlock()
				for i := range keys {
					f.CheckSign(m, fmt.Sprintf("key-%d", i))
				}
			})
		})
	}
}

// gated is a device that names each key that it is to load, and then waits, once it has a gate.
type gated struct {
	*small
	gate atomic.Pointer[chan string]
}

func (d *gated) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	if gate := d.gate.Swap(nil); gate != nil {
		*gate <- attributes.Label
		<-*gate
	}
	return d.small.Unwrap(ctx, slot, blob, attributes)
}

// The reconciler evicts nothing, so its failure says nothing about a use that has waited for the same key.
func TestAUseMakesRoomWhereTheReconcilerFoundNone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d := &gated{small: &small{Device: soft.NewMemory(soft.Options{}), free: 3, frees: true}}
		f := clustertest.Start(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener {
			return func(context.Context) (hsm.Device, error) { return d, nil }
		}})
		m := f.Members[0]
		for i := range 6 {
			f.Create(m, fmt.Sprintf("key-%d", i), hsm.Ed25519)
		}
		virtualtime.Sleep(time.Minute)
		gate := make(chan string)
		d.gate.Store(&gate)
		name, _, _ := strings.Cut(<-gate, "@")
		time.AfterFunc(time.Millisecond, func() { close(gate) })
		f.CheckSign(m, name)
	})
}

// After a start no key is proven yet, and only proven keys are evicted. The device is not full for that reason.
func TestANewKeyBeforeAnyKeyIsProven(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Slots: 4})
		m := f.Members[0]
		clustertest.MakeKeys(t, m, "old", 5)
		virtualtime.Sleep(time.Minute)
		m.Close()
		faulty := hsmtest.Fault(m.Device, hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Err: hsm.ErrUnsupported})
		m.Config.Device.Device = faulty
		m.Start()
		virtualtime.Sleep(3 * time.Second)
		if o := clustertest.ObjectSummary(m.Node); o.Loaded != 0 || o.Unproven != 4 {
			t.Fatalf("%+v", o)
		}
		faulty.Heal()
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.ECDSAP256})
		clustertest.Must(t, err)
	})
}

// A node that starts without a majority may have the state of its snapshot, and then cannot evict later keys. Its device is not full for that reason.
func TestANewKeyBeforeTheLogIsReplayed(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Slots: 4})
		m := f.Members[0]
		f.Create(m, "known", hsm.ECDSAP256)
		clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
		clustertest.MakeKeys(t, m, "unknown", 8)
		virtualtime.Sleep(time.Minute)
		f.CrashAll()
		clustertest.ForgetCommits(m)
		m.Start()
		virtualtime.Sleep(10 * time.Second)
		if o := clustertest.ObjectSummary(m.Node); o.Orphans < 3 { // a new key needs two slots
			t.Fatalf("%+v", o)
		}
		spec := node.KeySpec{Name: "new", Type: hsm.ECDSAP256, Copies: 1}
		if _, err := m.CreateKey(t.Context(), spec); !errors.Is(err, node.ErrNoLeader) {
			t.Errorf("without a majority: %v", err)
		}
		f.Members[1].Start()
		f.Leader()
		_, err := m.CreateKey(t.Context(), spec)
		clustertest.Must(t, err)
	})
}
