package keys_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestThreeTimesMoreKeysThanSlots(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const slots, count = 8, 24
		f := clustertest.Start(t, 1, nodetest.Options{Slots: slots})
		m := f.Members[0]
		keys := make([]*node.Key, count)
		for i := range keys {
			keys[i] = f.Create(m, fmt.Sprintf("key-%d", i), hsm.ECDSAP256)
		}
		// Long enough for other uses to need the slot.
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Flavour: hsmtest.Slow, Delay: time.Millisecond, Times: -1})
		var users sync.WaitGroup
		for user := range 32 {
			users.Go(func() {
				random := rand.New(rand.NewPCG(1, uint64(user)))
				for range 40 {
					key := keys[random.IntN(count)]
					signature, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(key))
					if err != nil {
						t.Errorf("%s: %v", key.Name(), err)
						return
					}
					clustertest.Verify(t, key.Public(), signature)
				}
			})
		}
		users.Wait()
		if n := len(f.Objects(m)); n > slots {
			t.Fatalf("%d objects in %d slots", n, slots)
		}
		objects := clustertest.ObjectSummary(m.Node)
		if objects.Orphans+len(objects.Quarantined) > 0 {
			t.Fatalf("left behind: %+v", objects)
		}
	})
}

func TestKeysAreMadeWhileAllSlotsAreInUse(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Slots: 4})
		m := f.Members[0]
		var makers sync.WaitGroup
		for i := range 12 {
			makers.Go(func() {
				key, err := m.CreateKey(t.Context(), node.KeySpec{Name: fmt.Sprintf("key-%d", i), Type: hsm.Ed25519})
				if err != nil {
					t.Errorf("create: %v", err)
					return
				}
				signature, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], clustertest.SignerOpts(key))
				if err != nil {
					t.Errorf("sign: %v", err)
					return
				}
				clustertest.Verify(t, key.Public(), signature)
			})
		}
		makers.Wait()
	})
}

// A new key takes two slots. If the device has only one, no slot can become free, so the
// request fails at once.
func TestADeviceOfOneSlotRefusesAKeyAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Slots: 1})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		began := time.Now()
		_, err := f.Members[0].CreateKey(ctx, node.KeySpec{Name: "key", Type: hsm.Ed25519})
		if took := time.Since(began); !errors.Is(err, hsm.ErrFull) || took > time.Second {
			t.Fatalf("after %v: %v", took, err)
		}
	})
}
