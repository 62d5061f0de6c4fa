// Package signature parses and verifies signatures in their standard binary formats.
//
// [Verify] accepts a signature only if the key has signed the input. However, one signature can have several
// valid encodings, so never compare signatures by their bytes.
package signature

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rsa"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// ErrFormat indicates that the input is not in a signature format that matches the key's type and size.
var ErrFormat = errors.New("invalid signature format for this key")

// ecdsaSignature is the ASN.1 structure of an ECDSA signature.
type ecdsaSignature struct{ R, S *big.Int }

// Parse returns a signature in the format that devices produce: DER for ECDSA, and raw bytes for other algorithms. It
// does not verify the signature.
//
// For ECDSA, Parse also accepts the concatenation r||s, which JSON Web Signature (JWS) uses. The error wraps
// [ErrFormat] and reports the actual length and the expected format.
func Parse(public crypto.PublicKey, content []byte) ([]byte, error) {
	if signature := parseBinary(public, content); signature != nil {
		return signature, nil
	}
	return nil, fmt.Errorf("%w: the input has %d bytes, but %s",
		ErrFormat, len(content), describeExpectedFormat(public))
}

// describeExpectedFormat describes the format of the key's signatures, for use in an error message.
func describeExpectedFormat(public crypto.PublicKey) string {
	switch key := public.(type) {
	case *ecdsa.PublicKey:
		return fmt.Sprintf("an ECDSA signature must be DER, or r and s of %d bytes each", fieldSize(key))
	case *rsa.PublicKey:
		return fmt.Sprintf("a signature of this RSA key has %d", key.Size())
	case ed25519.PublicKey:
		return fmt.Sprintf("an Ed25519 signature has %d", ed25519.SignatureSize)
	case *mldsa.PublicKey:
		return fmt.Sprintf("an %v signature has %d", key.Parameters(), key.Parameters().SignatureSize())
	}
	return "this type of key cannot sign"
}

// fieldSize returns the length in bytes of each of r and s in the r||s format.
func fieldSize(key *ecdsa.PublicKey) int { return (key.Curve.Params().BitSize + 7) / 8 }

// parseBinary returns the binary signature raw in the format that [Parse] returns. It returns nil if raw does not
// have the structure or length of a signature by the key.
func parseBinary(public crypto.PublicKey, raw []byte) []byte {
	switch key := public.(type) {
	case *ecdsa.PublicKey:
		var parsed ecdsaSignature
		if rest, err := asn1.Unmarshal(raw, &parsed); err == nil && len(rest) == 0 {
			return raw
		}

		// Try r||s.
		size := fieldSize(key)
		if len(raw) != 2*size {
			return nil
		}
		der, err := asn1.Marshal(ecdsaSignature{new(big.Int).SetBytes(raw[:size]), new(big.Int).SetBytes(raw[size:])})
		if err != nil {
			return nil
		}
		return der
	case *rsa.PublicKey:
		if len(raw) == key.Size() {
			return raw
		}
	case ed25519.PublicKey:
		if len(raw) == ed25519.SignatureSize {
			return raw
		}
	case *mldsa.PublicKey:
		if len(raw) == key.Parameters().SignatureSize() {
			return raw
		}
	}
	return nil
}

// Verify reports whether signature is a valid signature of input. It accepts every format that [Parse] accepts.
// For Ed25519 and ML-DSA, input is the message itself; otherwise it is a digest.
//
// The hash and pss arguments apply only to RSA. If pss is true, the padding must be PSS with a salt of any length.
// Otherwise it must be PKCS #1 v1.5.
func Verify(public crypto.PublicKey, input, signature []byte, hash crypto.Hash, pss bool) bool {
	signature, err := Parse(public, signature)
	if err != nil {
		return false
	}
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, input, signature)
	case *mldsa.PublicKey:
		return mldsa.Verify(key, input, signature, nil) == nil
	case *ecdsa.PublicKey:
		return ecdsa.VerifyASN1(key, input, signature)
	case *rsa.PublicKey:
		if pss {
			return rsa.VerifyPSS(key, hash, input, signature, &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthAuto}) == nil
		}
		return rsa.VerifyPKCS1v15(key, hash, input, signature) == nil
	}
	return false
}

// Normalise converts a signature by a key of the given type to the form that the cluster returns to its clients.
//
// If (r, s) is a valid ECDSA signature, so is (r, N-s), where N is the order of the curve. For secp256k1, Normalise
// selects the form with the lower s, which Bitcoin and Ethereum require. It returns signatures of other key types,
// and malformed signatures, unchanged.
func Normalise[Name ~string](keyType Name, der []byte) []byte {
	if keyType != "ecdsa-secp256k1" {
		return der
	}
	var parsed ecdsaSignature
	if rest, err := asn1.Unmarshal(der, &parsed); err != nil || len(rest) > 0 {
		return der
	}
	negated := new(big.Int).Sub(keytype.ByName(keyType).Curve.Params().N, parsed.S)
	if negated.Sign() <= 0 || negated.Cmp(parsed.S) > 0 {
		return der
	}
	low, _ := asn1.Marshal(ecdsaSignature{parsed.R, negated}) // cannot fail for two integers
	return low
}
