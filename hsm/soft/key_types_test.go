package soft_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

// A type is supported if it has a number for the file. The conformance suite then uses it.
func TestEveryKeyTypeIsSupportedOrRefused(t *testing.T) {
	device := soft.NewMemory(soft.Options{})
	defer device.Close()
	keytypetest.Each(t,
		"rsa-1024 rsa-2048 rsa-3072 rsa-4096 ecdsa-p224 ecdsa-p256 ecdsa-p384 ecdsa-p521 ed25519 aes-128 aes-192 aes-256"+
			" hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87",
		"ecdsa-p192",
		func(row keytype.Type) bool { return device.Capabilities().Makes(hsm.KeyType(row.Name)) })
}
