package keytype

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"testing"
)

func TestP256IsEncodedAsByX509(t *testing.T) {
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	der, _ := x509.MarshalPKIXPublicKey(key.Public())
	if got, err := MarshalPublic(key.Public()); err != nil || !bytes.Equal(got, der) {
		t.Fatalf("%x, want %x: %v", got, der, err)
	}
	inputs := [][]byte{der, append(bytes.Clone(der), 0)}
	for i := range der {
		changed := bytes.Clone(der)
		changed[i] ^= 1
		inputs = append(inputs, der[:i], changed)
	}
	for _, input := range inputs {
		want, refusal := x509.ParsePKIXPublicKey(input)
		if got, err := ParsePublic(input); (err == nil) != (refusal == nil) || err == nil && !PublicKeysEqual(got, want) {
			t.Errorf("%x: %v, want %v", input, err, refusal)
		}
	}
}
