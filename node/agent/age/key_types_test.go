package age

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
	"github.com/keycustodian/keycustodian/node/api"
)

// Supported means that a key has a recipient.
func TestEveryKeyTypeIsSupportedOrRefused(t *testing.T) {
	keytypetest.CheckSupport(t,
		"ecdsa-p256",
		"rsa-1024 rsa-2048 rsa-3072 rsa-4096 ecdsa-p192 ecdsa-p224 ecdsa-p384 ecdsa-p521 ed25519 aes-128 aes-192 aes-256"+
			" hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87"+
			" ecdsa-brainpoolp256r1 ecdsa-brainpoolp384r1 ecdsa-brainpoolp512r1 ecdsa-secp256k1",
		func(row keytype.Type) bool {
			_, _, err := recipientOf(api.KeyVersion{Public: keytypetest.PublicDER(t, row)})
			return err == nil
		})
}
