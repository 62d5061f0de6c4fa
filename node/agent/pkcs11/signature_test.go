package pkcs11

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"math/big"
	"testing"
)

// CKM_ECDSA takes any length. The cluster gets a digest of a hash that it knows, which gives the same signature.
func TestECDSAOfAnyLength(t *testing.T) {
	t.Parallel()
	for _, curve := range []elliptic.Curve{elliptic.P224(), elliptic.P256(), elliptic.P384(), elliptic.P521()} {
		key, err := ecdsa.GenerateKey(curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		for _, length := range []int{0, 1, 16, 20, 21, 28, 31, 32, 33, 47, 48, 49, 63, 64, 65, 66, 300} {
			data := make([]byte, length)
			rand.Read(data)
			s := newSigning(mechanism{kind: ckmECDSA}, &object{public: &key.PublicKey})
			if err := s.update(data); err != nil {
				t.Fatal(err)
			}
			digest, options, err := s.digest()
			if length == 0 || curve == elliptic.P521() && length > 64 {
				if returnValueOf(err) != ckrDataLenRange {
					t.Errorf("%s, %d bytes: %v", curve.Params().Name, length, err)
				}
				continue
			}
			if err != nil || len(digest) != options.HashFunc().Size() || (options == crypto.SHA1) != (length <= 20) {
				t.Fatalf("%s, %d bytes: %d bytes of %v, %v", curve.Params().Name, length, len(digest), options, err)
			}
			signature, err := s.sign(t.Context(), &fake{key: key})
			half := len(signature) / 2
			if err != nil || !ecdsa.Verify(&key.PublicKey, data, new(big.Int).SetBytes(signature[:half]), new(big.Int).SetBytes(signature[half:])) {
				t.Errorf("%s, %d bytes: a wrong signature, or %v", curve.Params().Name, length, err)
			}
		}
	}
}
