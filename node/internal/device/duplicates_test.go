package device_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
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
	testtier.Long(t)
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
				f.Signs(m, name)
				holds(m, name+"@1")
			}
		}
	})
}
