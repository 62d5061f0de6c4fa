package keys_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The cluster's ceremonies need one operator, but the key's rule needs two.
func TestEveryImportIntoAKeyNeedsApprovals(t *testing.T) {
	t.Parallel()
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256} {
		t.Run(string(keyType), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, nodetest.Options{Operators: 2, Approvals: 1})
				m, ctx := f.Members[0], t.Context()
				var files [7][]byte // by version number
				for n := range files {
					files[n], _ = f.KeyOfExistingCard(keyType)
				}
				asHost := func(version uint64) func() error {
					spec := clustertest.ImportSpec("k", files[version])
					spec.Type, spec.Version = string(keyType), uint32(version)
					return func() error { _, err := m.Client().ImportKey(ctx, spec); return err }
				}
				asOperator := func(version uint32) func() error {
					q := api.KeyImportRequest{Name: "k", File: files[version], Type: string(keyType), Version: version, KeepNumber: true}
					return func() error { _, err := clustertest.Dial(f.Cluster, f.Operators[0], m).ImportKey(ctx, q); return err }
				}
				slots := strangers(f, keyType, clustertest.BlobOf(t, files[5]), clustertest.BlobOf(t, files[6]))
				byOrder := func() error {
					order := clustertest.DeviceStatement(t, m, fsm.ActAdopt)
					order.Slot, order.Name = uint32(slots[1]), "k@6"
					q := api.AsideRequest{Node: m.Name, OperatorWord: clustertest.SignStatement(t, f.Operators[0], order)}
					_, err := clustertest.Dial(f.Cluster, f.Operators[0], m).Do(ctx, api.DeviceAside, q, nil)
					return err
				}
				clustertest.Must(t, asHost(1)())
				f.Approve(clustertest.OpenStricterRule(f.Cluster, "k", 2), 1)

				for i, way := range []struct {
					name string
					do   func() error
				}{
					{"host program", asHost(2)},
					{"operator", asOperator(4)},
					{"gap", asOperator(3)},
					{"device object", func() error {
						_, err := clustertest.KeysOf(m.Node).Adopt(ctx, clustertest.Self(m.Node), slots[0], "k@5")
						return err
					}},
					{"signed order", byOrder},
				} {
					refusal, ok := errors.AsType[*api.Error](way.do())
					// A client repeats a request that is pending, but an order can be sent only once.
					if !ok || refusal.Code != api.CodeUnapproved || (refusal.Pending == nil) != (way.name == "signed order") {
						t.Fatalf("%s: without approvals: %+v", way.name, refusal)
					}
					var id fsm.CeremonyID
					for ceremony := range m.View().OpenCeremonies() {
						id = ceremony.ID
					}
					f.Approve(id, 1)
					if err := way.do(); !errors.Is(err, &api.Error{Code: api.CodeUnapproved}) {
						t.Fatalf("%s: with one approval: %v", way.name, err)
					}
					f.Approve(id, 2)
					if err := way.do(); err != nil || m.View().Count(fsm.TableVersions) != i+2 {
						t.Fatalf("%s: with both approvals: %v", way.name, err)
					}
				}
			})
		})
	}
}
