// Package keytypetest checks that a driver or protocol explicitly supports or refuses every key type, so that a new
// type cannot be overlooked. It also generates sample public keys.
package keytypetest

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"math/big"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// CheckSupport checks that every key type is named in one of two lists, and that supports agrees with that list.
// The names are separated by blanks.
func CheckSupport(t *testing.T, supported, refused string, supports func(keytype.Type) bool) {
	t.Helper()
	yes, no := strings.Fields(supported), strings.Fields(refused)
	for _, name := range slices.Concat(yes, no) {
		if keytype.ByName(name).Name == "" {
			t.Errorf("%s is no key type", name)
		}
	}
	for _, row := range keytype.All() {
		if want := slices.Contains(yes, row.Name); want == slices.Contains(no, row.Name) {
			t.Errorf("%s: list it here as either supported or refused", row.Name)
		} else if got := supports(row); got != want {
			t.Errorf("%s is supported: %v, want %v", row.Name, got, want)
		}
	}
}

// Public returns a public key of a type, or nil for a symmetric key. Nobody has its private key.
func Public(t *testing.T, row keytype.Type) crypto.PublicKey {
	t.Helper()
	switch row.Family {
	case keytype.RSA:
		modulus := new(big.Int).SetBit(big.NewInt(1), row.Bits-1, 1)
		return &rsa.PublicKey{N: modulus, E: 65537}
	case keytype.EC:
		key, err := ecdsa.GenerateKey(row.Curve, rand.Reader)
		if err != nil {
			t.Fatalf("%s: %v", row.Name, err)
		}
		return &key.PublicKey
	case keytype.Ed25519:
		public, _, _ := ed25519.GenerateKey(rand.Reader)
		return public
	case keytype.MLDSA:
		key, err := mldsa.GenerateKey(row.Parameters)
		if err != nil {
			t.Fatalf("%s: %v", row.Name, err)
		}
		return key.PublicKey()
	case keytype.AES, keytype.HMAC:
		return nil
	}
	t.Fatalf("%s: no public key of the family %q can be made here", row.Name, row.Family)
	return nil
}

// PublicDER returns the SubjectPublicKeyInfo of such a key, or nil for a symmetric key.
func PublicDER(t *testing.T, row keytype.Type) []byte {
	t.Helper()
	if row.Symmetric() {
		return nil
	}
	der, err := keytype.MarshalPublic(Public(t, row))
	if err != nil {
		t.Fatalf("%s: %v", row.Name, err)
	}
	return der
}

// EachGeneric runs a subtest for each generic curve.
func EachGeneric(t *testing.T, test func(t *testing.T, row keytype.Type)) {
	for _, row := range keytype.All() {
		if row.Generic {
			t.Run(row.Name, func(t *testing.T) { test(t, row) })
		}
	}
}

// OpenSSLName returns the name of a generic curve in OpenSSL and OpenSC.
func OpenSSLName(row keytype.Type) string {
	return strings.Replace(row.Curve.Params().Name, "P-192", "prime192v1", 1)
}
