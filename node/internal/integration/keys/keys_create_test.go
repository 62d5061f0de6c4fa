package keys_test

import (
	"crypto/rand"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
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
				hash := api.HashName(clustertest.SignerOpts(key).HashFunc())
				request := api.VerifyRequest{Key: key.Name(), Hash: hash, Input: clustertest.Digest[:], Signature: signature}
				if verified, err := m.Client().KeyVerify(t.Context(), request); err != nil || !verified.Valid {
					t.Fatalf("%s: %v", keyType, err)
				}
			}
			if keyType.Symmetric() || keyType.Family() == hsm.FamilyRSA {
				sealed, err := m.Encrypt(t.Context(), key.Name(), []byte("plain"), []byte("more"))
				if err != nil {
					t.Fatalf("%s: %v", keyType, err)
				}
				opened, err := m.Decrypt(t.Context(), key.Name(), sealed.Ciphertext, []byte("more"))
				if err != nil || string(opened) != "plain" {
					t.Fatalf("%s: decrypted %q, %v", keyType, opened, err)
				}
			}
		}
	})
}
