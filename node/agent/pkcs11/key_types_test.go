package pkcs11

import (
	"context"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// Supported means that a key has objects.
func TestEveryKeyTypeIsSupportedOrRefused(t *testing.T) {
	keytypetest.CheckSupport(t,
		"rsa-1024 rsa-2048 rsa-3072 rsa-4096 ecdsa-p224 ecdsa-p256 ecdsa-p384 ecdsa-p521 aes-128 aes-192 aes-256"+
			" ecdsa-p192 ecdsa-brainpoolp256r1 ecdsa-brainpoolp384r1 ecdsa-brainpoolp512r1 ecdsa-secp256k1",
		"ed25519 hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87",
		func(row keytype.Type) bool {
			return len(versionObjects(api.Key{Name: "k", Type: row.Name}, api.KeyVersion{Number: 1, Public: keytypetest.PublicDER(t, row)})) > 0
		})
}

func TestEveryKeyTypeIsMadeOrRefused(t *testing.T) {
	keytypetest.CheckSupport(t,
		"rsa-2048 rsa-3072 rsa-4096 ecdsa-p224 ecdsa-p256 ecdsa-p384 ecdsa-p521"+
			" ecdsa-brainpoolp256r1 ecdsa-brainpoolp384r1 ecdsa-brainpoolp512r1 ecdsa-secp256k1",
		"rsa-1024 ecdsa-p192 ed25519 aes-128 aes-192 aes-256 hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87",
		func(row keytype.Type) bool {
			m := mechanism{mechanismInfo: mechanismInfo{key: ckkEC}}
			if row.Family == keytype.RSA {
				m.key = ckkRSA
			}
			name, err := requestedKeyType(m, template{{ckaModulusBits, number(uint64(row.Bits))}, {ckaECParams, row.OID}})
			if sizes := keySizes[m.key]; err == nil && (name != row.Name || uint64(row.Bits) < sizes[0] || uint64(row.Bits) > sizes[1]) {
				t.Errorf("%s is made as %s, and the mechanism has the sizes %v", row.Name, name, sizes)
			}
			return err == nil
		})
}

// peerEcho returns the peer's public key as the shared secret.
type peerEcho struct{ custodian.Custodian }

func (peerEcho) Derive(_ context.Context, _ string, peer []byte) ([]byte, error) { return peer, nil }

func TestAPeersPointOnEveryCurveReachesTheCluster(t *testing.T) {
	for _, curve := range keytype.Curves() {
		row := keytype.ByCurve(curve)
		spki := keytypetest.PublicDER(t, row)
		key := versionObjects(api.Key{Name: "k", Type: row.Name}, api.KeyVersion{Number: 1, Public: spki})[0]
		point, _ := key.template.value(ckaECPoint)
		got, err := deriveSharedSecret(t.Context(), peerEcho{}, mechanism{peer: point}, key)
		if err != nil || string(got) != string(spki) {
			t.Errorf("%s: got %x, %v", row.Name, got, err)
		}
	}
}
