package nodetest_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// If a member is gone, a remote client continues with the next one.
func TestAClientOutlivesAMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 3)
		remote := cluster.Client()
		if _, err := remote.CreateKey(t.Context(), api.KeyCreateRequest{Name: "k", Type: string(hsm.ECDSAP256)}); err != nil {
			t.Fatal(err)
		}
		key, err := remote.Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		cluster.Members[0].Crash()
		digest := sha256.Sum256([]byte("checkpoint 1"))
		signature, err := key.Sign(nil, digest[:], crypto.SHA256)
		if err != nil {
			t.Fatal(err)
		}
		local, err := cluster.Leader().Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		if !ecdsa.VerifyASN1(local.Public().(*ecdsa.PublicKey), digest[:], signature) {
			t.Error("the signature is not valid")
		}
	})
}
