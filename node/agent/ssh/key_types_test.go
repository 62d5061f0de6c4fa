package ssh

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
	"github.com/keycustodian/keycustodian/node/api"
)

// Supported means that a key is listed.
func TestEveryKeyTypeIsSupportedOrRefused(t *testing.T) {
	keytypetest.CheckSupport(t,
		"rsa-1024 rsa-2048 rsa-3072 rsa-4096 ecdsa-p256 ecdsa-p384 ecdsa-p521 ed25519",
		"ecdsa-p192 ecdsa-p224 aes-128 aes-192 aes-256 hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87"+
			" ecdsa-brainpoolp256r1 ecdsa-brainpoolp384r1 ecdsa-brainpoolp512r1 ecdsa-secp256k1",
		func(row keytype.Type) bool {
			version := api.KeyVersion{Number: 1, State: api.VersionEnabled, Public: keytypetest.PublicDER(t, row)}
			return len(usableIdentities(api.Key{Name: "k", Type: row.Name, Usage: []api.Verb{api.VerbSign}, Versions: []api.KeyVersion{version}})) > 0
		})
}
