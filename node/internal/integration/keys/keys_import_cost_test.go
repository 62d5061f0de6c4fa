package keys_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestImportedKeysCostLaterImportsNoMAC(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "made", hsm.AES256)
		macs := func() int { return m.Device.Calls(hsmtest.OpCMAC) + m.Device.Calls(hsmtest.OpSign) }
		for _, keyType := range []hsm.KeyType{hsm.AES256, hsm.HMAC256} {
			importAs := func(name string, blob []byte) error {
				spec := clustertest.ImportSpec(name, blob)
				spec.Type = string(keyType)
				_, err := m.Client().ImportKey(t.Context(), spec)
				return err
			}
			costs := map[int]bool{}
			for i := range 4 {
				name, blobs := fmt.Sprint(keyType, "-", i), twoBlobs(f, keyType)
				before := macs()
				clustertest.Must(t, importAs(name, blobs[0]))
				costs[macs()-before] = true
				if i%2 == 0 {
					f.Destroy(m, name)
				}
				wraps := m.Device.Calls(hsmtest.OpWrap)
				if err := importAs("again", blobs[1]); !errors.Is(err, fsm.Exists) || !strings.Contains(err.Error(), name+"@1") {
					t.Errorf("%s in another blob: %v", name, err)
				}
				if m.Device.Calls(hsmtest.OpWrap) != wraps {
					t.Errorf("%s was wrapped again", name)
				}
			}
			if len(costs) != 1 {
				t.Errorf("MACs for an import of type %s: %v", keyType, costs)
			}
		}
	})
}

// barrierCounter is a host's log that counts its read barriers.
type barrierCounter struct {
	node.HostLog
	count *atomic.Int32
}

func (c barrierCounter) Barrier(ctx context.Context) error {
	c.count.Add(1)
	return c.HostLog.Barrier(ctx)
}

func TestAnImportNeedsOneReadBarrier(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Hosted: true})
		m := f.Members[0]
		var barriers atomic.Int32
		m.Embedder.Meddle = func(log node.HostLog) node.HostLog { return barrierCounter{log, &barriers} }
		m.Restart()
		f.Create(m, "made", hsm.AES256)
		spec := clustertest.ImportSpec("imported", twoBlobs(f, hsm.AES256)[0])
		spec.Type, spec.Version, spec.KeepNumber = string(hsm.AES256), 2, true

		synctest.Wait()
		barriers.Store(0)
		_, err := m.Client().ImportKey(t.Context(), spec)
		if count := barriers.Load(); err != nil || count != 1 {
			t.Errorf("%d read barriers, error %v", count, err)
		}
	})
}

// twoBlobs wraps a key that the cluster does not have in two kinds of blob.
func twoBlobs(f *clustertest.Fixture, keyType hsm.KeyType) (blobs [2][]byte) {
	ctx := f.T.Context()
	device, slot := f.SpareSlot()
	_, err := device.Generate(ctx, slot, keyType, hsm.Attributes{})
	clustertest.Must(f.T, err)
	for i, kind := range []string{hsm.BlobSmartCardHSM, hsm.BlobPKCS11} {
		blobs[i], err = device.Wrap(ctx, slot, kind)
		clustertest.Must(f.T, err)
	}
	clustertest.Must(f.T, device.Delete(ctx, slot))
	return blobs
}
