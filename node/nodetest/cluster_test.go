package nodetest_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// An example of what a program that embeds a node can test: its keys survive the loss of
// a leader and of a device.
func TestAKeyOutlivesItsMaker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 3)
		maker := cluster.Leader()
		if _, err := maker.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		maker.Crash()
		key, err := cluster.Leader().Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		digest := sha256.Sum256([]byte("checkpoint 1"))
		signature, err := key.WithContext(t.Context()).Sign(nil, digest[:], crypto.SHA256)
		if err != nil {
			t.Fatal(err)
		}
		if !ecdsa.VerifyASN1(key.Public().(*ecdsa.PublicKey), digest[:], signature) {
			t.Error("the signature is not valid")
		}
	})
}
