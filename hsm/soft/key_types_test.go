package soft_test

import (
	"crypto/ecdsa"
	"crypto/rand"
	"errors"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

// A type is supported if it has a number for the file and is not generic. The conformance suite then uses it.
func TestEveryKeyTypeIsSupportedOrRefused(t *testing.T) {
	device := soft.NewMemory(soft.Options{})
	defer device.Close()
	keytypetest.CheckSupport(t,
		"rsa-1024 rsa-2048 rsa-3072 rsa-4096 ecdsa-p224 ecdsa-p256 ecdsa-p384 ecdsa-p521 ed25519 aes-128 aes-192 aes-256"+
			" hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87",
		"ecdsa-p192 ecdsa-brainpoolp256r1 ecdsa-brainpoolp384r1 ecdsa-brainpoolp512r1 ecdsa-secp256k1",
		func(row keytype.Type) bool { return device.Capabilities().Makes(hsm.KeyType(row.Name)) })
}

func TestGenericCurvesAreRefused(t *testing.T) {
	node, scratch := soft.NewMemory(soft.Options{}), soft.NewMemory(soft.Options{GenericCurves: true})
	defer node.Close()
	defer scratch.Close()
	if err := errors.Join(prepare(node), prepare(scratch)); err != nil {
		t.Fatal(err)
	}
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		ctx, keyType := t.Context(), hsm.KeyType(row.Name)
		refused := func(_ any, err error) {
			t.Helper()
			if !errors.Is(err, hsm.ErrUnsupported) || !strings.Contains(err.Error(), "constant-time") {
				t.Errorf("got %v, want a refusal with its reason", err)
			}
		}
		refused(node.Generate(ctx, 1, keyType, hsm.Attributes{}))
		key, err := ecdsa.GenerateKey(row.Curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		for _, kind := range node.Capabilities().BlobKinds {
			refused(node.WrapPlain(ctx, keyblob.EC{Key: key}, kind))
			blob, err := scratch.WrapPlain(ctx, keyblob.EC{Key: key}, kind)
			if err != nil {
				t.Fatal(err)
			}
			if public, err := scratch.PublicOf(ctx, blob, keyType); err != nil || !key.PublicKey.Equal(public) {
				t.Errorf("the scratch device does not unwrap the key: %v", err)
			}
			for _, claimed := range []hsm.KeyType{keyType, hsm.ECDSAP256, ""} {
				refused(node.Unwrap(ctx, 1, blob, hsm.Attributes{Type: claimed}))
			}
			refused(node.PublicOf(ctx, blob, hsm.ECDSAP256))
			if disguised, err := keyblob.ParseTokenBlob(blob); err == nil {
				disguised.Public = keytypetest.Public(t, keytype.ByName(hsm.ECDSAP256))
				blob, _ = disguised.Bytes()
				refused(node.Unwrap(ctx, 1, blob, hsm.Attributes{}))
			}
		}
	})
}
