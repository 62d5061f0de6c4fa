package keys_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestPrivateKeysAreImportedIntoCards(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 0, 1, 2)
		virtualtime.Sleep(10 * time.Second) // every card is reported
		for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP521, hsm.AES192} {
			var opened api.Ceremony
			var id fsm.CeremonyID
			plain := clustertest.PlainKey(t, keyType)
			clustertest.Call(f.Cluster, f.Members[0], api.KeyImportOpen, clustertest.PrivateImport(string(keyType), plain), &opened)
			clustertest.Call(f.Cluster, f.Members[0], api.KeyImportSend, clustertest.SealedFor(t, opened, plain), nil)
			local.DecodeID(id[:], opened.ID)
			f.Approve(id, 1)
			f.Done(id)
			key, err := f.Members[2].Key(t.Context(), string(keyType))
			clustertest.Must(t, err)
			use := keys.Operation{Verb: node.Encrypt, Here: true}
			if !keyType.Symmetric() {
				use = keys.Operation{Verb: node.Sign, Input: clustertest.Digest[:], Hash: clustertest.SignerOpts(key).HashFunc(), Here: true}
			}
			use.Key = key.Name()
			used, err := clustertest.Use(t.Context(), f.Members[2].Node, use)
			clustertest.Must(t, err)
			if !keyType.Symmetric() {
				clustertest.Verify(t, plain.Private.Public(), used.Output)
			}
		}
	})
}
