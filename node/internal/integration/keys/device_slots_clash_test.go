package keys_test

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// numbered is a device that holds only one of the keys whose names begin alike, as a YubiHSM holds only
// one of those with the same object number.
type numbered struct {
	hsm.Device
	mu sync.Mutex
}

func (*numbered) Close() error { return nil }

func (d *numbered) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	objects, err := d.List(ctx)
	if err != nil {
		return hsm.Object{}, err
	}
	number, _, _ := strings.Cut(attributes.Label, "-")
	for _, o := range objects {
		if strings.HasPrefix(o.Label, number+"-") && o.Label != attributes.Label {
			return hsm.Object{}, &hsm.Error{Op: "unwrap", Device: "numbered", Err: &hsm.ClashError{Slot: o.Slot}}
		}
	}
	return d.Device.Unwrap(ctx, slot, blob, attributes)
}

// A device that cannot hold two keys at once holds the one that was used last. Upkeep does not evict one
// for the other.
func TestKeysThatExcludeEachOther(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		devices := make([]*numbered, 2)
		for i := range devices {
			devices[i] = &numbered{Device: soft.NewMemory(soft.Options{})}
		}
		f := clustertest.Start(t, 2, nodetest.Options{Plug: func(i int) nodetest.Opener {
			return func(context.Context) (hsm.Device, error) { return devices[i], nil }
		}})
		holds := func(m *nodetest.Member, want ...string) {
			t.Helper()
			time.Sleep(10 * time.Minute)
			var labels []string
			for _, o := range f.Objects(m) {
				labels = append(labels, o.Label)
			}
			if got := strings.Join(labels, " "); got != strings.Join(want, " ") {
				t.Errorf("%s holds %q, want %q", m.Name, got, want)
			}
		}
		for i, name := range []string{"a-1", "a-2"} {
			if _, err := f.Members[i].CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.Ed25519, Copies: 1}); err != nil {
				t.Fatal(err)
			}
		}
		for _, m := range f.Members {
			for _, name := range []string{"a-1", "a-2", "a-1"} {
				f.CheckSign(m, name)
				holds(m, name+"@1")
			}
		}
	})
}

// slowLoads delays the loads of a-2, and the answer to each load of a-1. So upkeep is still loading a-1 again when the use
// that has evicted it tries a-2 for the second time.
type slowLoads struct {
	*numbered
	delays atomic.Int32 // how many more loads of a-2 are delayed
}

func (d *slowLoads) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	if attributes.Label == "a-1@1" {
		defer time.Sleep(200 * time.Millisecond)
	} else if d.delays.Add(-1) >= 0 {
		time.Sleep(100 * time.Millisecond)
	}
	return d.numbered.Unwrap(ctx, slot, blob, attributes)
}

func TestAUseEvictsAKeyThatIsStillBeingLoaded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		device := &slowLoads{numbered: &numbered{Device: soft.NewMemory(soft.Options{})}}
		f := clustertest.Start(t, 2, nodetest.Options{Plug: func(i int) nodetest.Opener {
			plugged := []hsm.Device{device, &numbered{Device: soft.NewMemory(soft.Options{})}}[i]
			return func(context.Context) (hsm.Device, error) { return plugged, nil }
		}})
		for i, name := range []string{"a-1", "a-2"} {
			if _, err := f.Members[i].CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.Ed25519, Copies: 1}); err != nil {
				t.Fatal(err)
			}
		}
		virtualtime.Sleep(10 * time.Second)
		device.delays.Store(2)
		f.CheckSign(f.Members[0], "a-2")
		if held := f.Objects(f.Members[0]); len(held) != 1 || held[0].Label != "a-2@1" {
			t.Errorf("the device holds %v, want a-2@1", held)
		}
	})
}
