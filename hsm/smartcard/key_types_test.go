package smartcard_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

// Supported means that an enrolment tries the type.
func TestEveryKeyTypeIsSupportedOrRefused(t *testing.T) {
	keytypetest.CheckSupport(t,
		"rsa-1024 rsa-2048 rsa-3072 rsa-4096 ecdsa-p192 ecdsa-p224 ecdsa-p256 ecdsa-p384 ecdsa-p521"+
			" ecdsa-brainpoolp256r1 ecdsa-brainpoolp384r1 ecdsa-brainpoolp512r1 ecdsa-secp256k1 aes-128 aes-192 aes-256",
		"ed25519 hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87",
		func(row keytype.Type) bool { return slices.Contains(smartcard.AllTypes(), hsm.KeyType(row.Name)) })
}
