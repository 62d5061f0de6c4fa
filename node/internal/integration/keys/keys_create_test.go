package keys_test

import (
	"crypto/rand"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestKeysOfEveryKindAreMadeAndUsed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP224, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521, hsm.Ed25519, hsm.AES128, hsm.AES256} {
			key := f.Create(m, string(keyType), keyType)
			if !keyType.Symmetric() {
				signature, err := key.Sign(rand.Reader, clustertest.Digest[:], clustertest.SignerOpts(key))
				if err != nil {
					t.Fatalf("%s: %v", keyType, err)
				}
				clustertest.Verify(t, key.Public(), signature)
				if err := key.Verify(t.Context(), clustertest.Digest[:], signature, clustertest.SignerOpts(key)); err != nil {
					t.Fatalf("%s: %v", keyType, err)
				}
			}
			if keyType.Symmetric() || keyType.Family() == hsm.FamilyRSA {
				sealed, err := key.Encrypt(t.Context(), []byte("plain"), []byte("more"))
				if err != nil {
					t.Fatalf("%s: %v", keyType, err)
				}
				opened, err := key.DecryptContext(t.Context(), sealed, []byte("more"))
				if err != nil || string(opened) != "plain" {
					t.Fatalf("%s: decrypted %q, %v", keyType, opened, err)
				}
			}
		}
	})
}
