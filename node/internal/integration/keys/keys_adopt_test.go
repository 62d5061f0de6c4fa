package keys_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// strangers puts wrapped keys into the first member's device, as a person does with
// sc-hsm-tool while the node is stopped. It returns their slots.
func strangers(f *clustertest.Fixture, keyType hsm.KeyType, blobs ...[]byte) (slots []hsm.Slot) {
	f.T.Helper()
	_, slot := f.SpareSlot()
	for _, blob := range blobs {
		f.PutForeignObject(slot, keyType, blob)
		slots = append(slots, slot)
		slot--
	}
	f.RestartReady(f.Members[0])
	return slots
}

// A key that the cluster has, or had, gets no second name by an adoption.
func TestAdoptionChecksWhatAnImportDoes(t *testing.T) {
	t.Parallel()
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256} {
		t.Run(string(keyType), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, nodetest.Options{})
				m := f.Members[0]
				f.Create(m, "gone", keyType)
				f.Create(m, "there", keyType)
				gone, there := clustertest.CommittedBlob(t, m, "gone"), clustertest.CommittedBlob(t, m, "there")
				f.Destroy(m, "gone")
				for i, slot := range strangers(f, keyType, gone, there) {
					if _, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), slot, "again"); !errors.Is(err, fsm.Exists) ||
						!strings.Contains(err.Error(), []string{"gone@1, which is destroyed", "there@1, which is enabled"}[i]) {
						t.Errorf("adopted: %v", err)
					}
				}
				if _, ok := m.View().Key("again"); ok {
					t.Error("there is a key again")
				}
			})
		})
	}
}

// Whoever owned an adopted key may have copies of it, so it counts as imported.
func TestAnAdoptedKeyCountsAsImported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.Ed25519, hsm.AES192} {
			file, _ := f.KeyOfExistingCard(keyType)
			name := string(keyType)
			slot := strangers(f, keyType, clustertest.BlobOf(t, file))[0]
			info, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), slot, name)
			if err != nil {
				t.Fatalf("%s: %v", keyType, err)
			}
			if version, _ := m.View().Version(info.ID, 1); info.Type != keyType || version.Imported == nil {
				t.Errorf("%+v", info)
			}
			spec := clustertest.ImportSpec("again", file)
			if spec.Type = string(keyType); keyType == hsm.RSA2048 {
				spec.Type = ""
			}
			if _, err := m.Client().ImportKey(t.Context(), spec); !errors.Is(err, fsm.Exists) {
				t.Errorf("%s is imported too: %v", keyType, err)
			}
			if err := clustertest.KeysOf(m.Node).DeleteQuarantined(t.Context(), clustertest.Self(m.Node), slot); err != nil {
				t.Error(err)
			}
		}
	})
}

// An import that got no further than its object leaves nothing that a creation under the same
// request ID makes a key of: the file may hold a key that was destroyed.
func TestACreationUnderTheIDOfAnImport(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES128} {
		t.Run(string(keyType), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{})
				m := f.Leader()
				file, _ := f.KeyOfExistingCard(keyType)
				m.Device.Hook(func(call hsmtest.Call) {
					if call.Op == hsmtest.OpDelete { // of the proof, the last before the proposal
						f.Network.Isolate(m.Host)
					}
				}, nil)
				ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
				defer cancel()
				spec := api.KeyImportRequest{Name: "k", Type: string(keyType), File: clustertest.BlobOf(t, file)}
				if _, err := m.Client().ImportKey(withID(ctx, 7), spec); !errors.Is(err, node.ErrOutcomeUnknown) {
					t.Fatalf("import: %v", err)
				}
				m.Device.Hook(nil, nil)
				// Another node imports the same key, and it is destroyed.
				other := clustertest.Others(f.Cluster, m)[0]
				spec.Name = "gone"
				f.Eventually("another node imports it", func() bool { _, err := other.Client().ImportKey(withID(t.Context(), 8), spec); return err == nil })
				f.Network.HealAll()
				f.Destroy(other, "gone")
				f.Eventually("the creation is answered", func() bool {
					_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: keyType, RequestID: clustertest.RequestID(7)})
					return err == nil || errors.Is(err, fsm.Conflict) || errors.Is(err, fsm.Exists)
				})
				if _, made := m.View().Key("k"); made && sameKey(f, m, "k", "gone") {
					t.Error("k is the key that was destroyed")
				}
			})
		})
	}
}

// sameKey reports whether the first versions of two keys are the same key. The first must be live.
func sameKey(f *clustertest.Fixture, m *nodetest.Member, live, other string) bool {
	f.T.Helper()
	var versions []*fsm.Version
	for _, name := range []string{live, other} {
		key, _ := m.View().Key(name)
		version, ok := m.View().Version(key.ID, 1)
		if !ok {
			f.T.Fatalf("no key %s", name)
		}
		versions = append(versions, version)
	}
	if len(versions[0].Material.Public) > 0 {
		return bytes.Equal(versions[0].Material.Public, versions[1].Material.Public)
	}
	device, slot := f.SpareSlot()
	if _, err := device.Unwrap(f.T.Context(), slot, versions[0].Material.Blob, hsm.Attributes{}); err != nil {
		f.T.Fatal(err)
	}
	check, err := device.CMAC(f.T.Context(), slot, fsm.KeyCheckMessage(versions[1].Request))
	if err != nil {
		f.T.Fatal(err)
	}
	if err := device.Delete(f.T.Context(), slot); err != nil {
		f.T.Fatal(err)
	}
	return bytes.Equal(check, versions[1].Material.Check)
}

// Just after a restore, the slot table can still list an object as the copy of a version that the restore
// has dropped. An adoption must then neither panic nor report that the object is adopted already.
func TestAdoptingTheCopyOfADroppedVersion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		slot := strangers(f, hsm.ECDSAP256, clustertest.BlobOf(t, file))[0]
		key, _ := m.View().Key("k")
		dropped := &fsm.Version{Key: key.ID, N: 2}
		clustertest.Must(t, clustertest.DeviceOf(m.Node).FinishAdoption(t.Context(), hsm.Object{Slot: slot}, dropped))
		synctest.Wait()
		for _, ref := range []string{"k@2", "other"} {
			if _, err := clustertest.KeysOf(m.Node).Adopt(t.Context(), clustertest.Self(m.Node), slot, ref); !errors.Is(err, fsm.NotFound) {
				t.Errorf("adopting it as %s: %v", ref, err)
			}
		}
	})
}
