package keyblob

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"testing"
)

func TestEqualKeys(t *testing.T) {
	var keys []PrivateKey
	for i := range byte(2) {
		long, err := rsa.GenerateKey(rand.Reader, 1024)
		if err != nil {
			t.Fatal(err)
		}
		short, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		seed := bytes.Repeat([]byte{i}, 32)
		keys = append(keys, RSA{Key: long}, EC{Key: short}, EC{Key: short, Algorithms: []byte{0x92}}, Ed25519{Key: ed25519.NewKeyFromSeed(seed)},
			AES{Key: seed}, HMAC{Key: seed}, MLDSA{Parameters: mldsa.MLDSA44(), Seed: seed}, MLDSA{Parameters: mldsa.MLDSA65(), Seed: seed})
	}
	for i, first := range keys {
		for j, second := range keys {
			if equalKeys(first, second) != (i == j) {
				t.Errorf("keys %d and %d, a %T and a %T", i, j, first, second)
			}
		}
	}
}
