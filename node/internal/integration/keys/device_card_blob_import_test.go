package keys_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A key that a card wrapped can be imported at a node of either kind, and used in every
// device. The card can unwrap what either kind of node exports.
func TestExistingCards(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 0)
		for _, m := range []*nodetest.Member{f.Members[0], f.Members[2]} {
			for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP521, hsm.AES128, hsm.AES192, hsm.AES256} {
				file, _ := f.KeyOfExistingCard(keyType) // in the first member's device, the card
				name := m.Name + "/" + string(keyType)
				spec := clustertest.ImportSpec(name, file)
				spec.Usage = supportedVerbs(keyType)
				key, err := importKey(t.Context(), m, spec)
				if err != nil {
					t.Fatalf("%s: %v", name, err)
				}
				f.made = append(f.made, key)
				id := f.OpenExport(m, name)
				f.Approve(id, 1)
				out, err := m.Client().ExportKey(t.Context(), id.String())
				if err != nil {
					t.Fatalf("%s: %v", name, err)
				}
				f.CheckUnwrap(out, key)
			}
		}
		f.usedEverywhere()
	})
}

// A bare blob does not show whether an AES key has 192 or 256 bits, and no card can find
// out. If the key was imported with the wrong type, no software device could load it. So
// it is imported at a node whose device can tell, if there is one. A file that names the
// type is trusted.
func TestWhichAESKeyIsInABareBlob(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 0)
		card, soft := f.Members[0], f.Members[1]
		file, _ := f.KeyOfExistingCard(hsm.AES192)
		bare := clustertest.ImportSpec("bare", clustertest.BlobOf(t, file))
		for _, bare.Type = range []string{"aes-256", "aes-192"} {
			if _, err := card.Client().ImportKey(t.Context(), bare); !errors.Is(err, fsm.BadRequest) ||
				!strings.Contains(hints.ForError(err), "whose device can (node-1, node-2)") || !strings.Contains(hints.ForError(err), "--trust-type") {
				t.Errorf("%s at the card: %v", bare.Type, err)
			}
		}
		bare.Type = string(hsm.AES256)
		if _, err := soft.Client().ImportKey(t.Context(), bare); !errors.Is(err, fsm.BadRequest) ||
			!strings.Contains(err.Error(), "it holds a key of type aes-192") {
			t.Errorf("under the wrong type: %v", err)
		}
		bare.Type = string(hsm.AES192)
		if _, err := soft.Client().ImportKey(t.Context(), bare); err != nil {
			t.Error(err)
		}
		// This works even if those devices are gone and only their reports are left.
		sure, _ := f.KeyOfExistingCard(hsm.AES256)
		typed, err := keyfile.Write(keyfile.Key{Blob: clustertest.BlobOf(t, sure), Type: hsm.AES256}, nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := card.Client().ImportKey(t.Context(), clustertest.ImportSpec("typed", typed)); err != nil {
			t.Errorf("in a file that says its type: %v", err)
		}
		short, _ := f.KeyOfExistingCard(hsm.AES128)
		if _, err := card.Client().ImportKey(t.Context(), clustertest.ImportSpec("short", clustertest.BlobOf(t, short))); err != nil {
			t.Errorf("of 128 bits: %v", err)
		}
	})
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 1, nodetest.Options{}, 0)
		file, _ := f.KeyOfExistingCard(hsm.AES192)
		bare := clustertest.ImportSpec("bare", clustertest.BlobOf(t, file))
		bare.Type = string(hsm.AES192)
		if _, err := f.Members[0].Client().ImportKey(t.Context(), bare); err != nil {
			t.Errorf("in a cluster with cards only: %v", err)
		}
	})
}
