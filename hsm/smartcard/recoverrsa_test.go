package smartcard_test

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"math/big"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

func rsaWithExponent(t *testing.T, e int) *rsa.PrivateKey {
	for one := big.NewInt(1); ; {
		made, err := rsa.GenerateKey(rand.Reader, 1024)
		must(t, err)
		order := new(big.Int).Mul(new(big.Int).Sub(made.Primes[0], one), new(big.Int).Sub(made.Primes[1], one))
		if d := new(big.Int).ModInverse(big.NewInt(int64(e)), order); d != nil {
			key := &rsa.PrivateKey{PublicKey: rsa.PublicKey{N: made.N, E: e}, D: d, Primes: made.Primes}
			key.Precompute()
			return key
		}
	}
}

func TestUnwrapWithAnyRSAExponent(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	signatures := card.counter(t, insSign, 1<<16)
	for _, e := range []int{3, 35, 65539, 1<<31 - 1} {
		key := rsaWithExponent(t, e)
		blob, err := keysOf(t).Wrap(keyblob.RSA{Key: key})
		must(t, err)
		cost := map[string]int{}
		for name, expected := range map[string]crypto.PublicKey{
			"right": &key.PublicKey, "unknown": nil, "wrong": &rsa.PublicKey{N: key.N, E: 65537},
		} {
			*signatures = 0
			object, err := device.Unwrap(t.Context(), 1, blob, hsm.Attributes{Expected: expected})
			if err != nil || !key.PublicKey.Equal(object.Public) || object.Expected != nil {
				t.Fatalf("exponent %d, the expected key is %s: %+v, %v", e, name, object, err)
			}
			cost[name] = *signatures
			must(t, device.Delete(t.Context(), 1))
		}
		if cost["right"] >= cost["unknown"] {
			t.Errorf("exponent %d: the expected key saves no signature: %v", e, cost)
		}
	}
}
