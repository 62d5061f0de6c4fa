// Package signature reads and verifies signatures as other programs write them.
//
// Guaranteed: [Verify] accepts only what the key has signed. Not guaranteed: that a signature has only
// one form, so compare signatures never by their bytes.
package signature

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"encoding/asn1"
	"encoding/hex"
	"errors"
	"fmt"
	"math/big"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// ErrFormat means that a text or file holds no signature of this kind of key.
var ErrFormat = errors.New("no signature of this type of key")

type ecdsaSignature struct{ R, S *big.Int }

// Parse returns the signature in content as devices write it: DER for ECDSA, the raw bytes for others.
// It also reads r||s, which JWS has, and text: base64, hexadecimal digits, PEM, or JSON with a field
// "signature". Line ends behind the signature are ignored. Errors: [ErrFormat], which says what was found.
func Parse(public crypto.PublicKey, content []byte) ([]byte, error) {
	for _, suffix := range []string{"", "\n", "\r\n", "\n\n", "\r\n\r\n"} { // \r alone may be the last byte of a signature
		if signature := parseBinary(public, bytes.TrimSuffix(content, []byte(suffix))); signature != nil {
			return signature, nil
		}
	}
	for _, decoded := range textfile.DecodeCandidates(content, "signature") {
		if signature := parseBinary(public, decoded); signature != nil {
			return signature, nil
		}
	}
	return nil, fmt.Errorf("%w: it has %d bytes, and %s", ErrFormat, len(content), describeExpectedFormat(public))
}

func describeExpectedFormat(public crypto.PublicKey) string {
	switch key := public.(type) {
	case *ecdsa.PublicKey:
		return fmt.Sprintf("one of ECDSA is DER, or r and s of %d bytes each", fieldSize(key))
	case *rsa.PublicKey:
		return fmt.Sprintf("one of this RSA key has %d", key.Size())
	case ed25519.PublicKey:
		return fmt.Sprintf("one of Ed25519 has %d", ed25519.SignatureSize)
	case *mldsa.PublicKey:
		return fmt.Sprintf("one of %v has %d", key.Parameters(), key.Parameters().SignatureSize())
	}
	return "this key signs nothing"
}

func fieldSize(key *ecdsa.PublicKey) int { return (key.Curve.Params().BitSize + 7) / 8 }

// parseBinary returns nil if raw has not the form of a signature by this key.
func parseBinary(public crypto.PublicKey, raw []byte) []byte {
	switch key := public.(type) {
	case *ecdsa.PublicKey:
		var parsed ecdsaSignature
		if rest, err := asn1.Unmarshal(raw, &parsed); err == nil && len(rest) == 0 {
			return raw
		}
		size := fieldSize(key)
		if len(raw) != 2*size || isHex(raw) { // digits may be those of a shorter signature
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

func isHex(raw []byte) bool {
	_, err := hex.Decode(make([]byte, len(raw)/2), raw)
	return err == nil
}

// Verify reports whether the signature, in any form that [Parse] reads, is good. input is a digest, or for
// Ed25519 and ML-DSA the message. pss is for RSA: PSS with a salt of any length, else PKCS #1 v1.5.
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

// Normalise returns the form in which the cluster hands out a signature by a key of the given type. For secp256k1,
// that is the one of the two valid forms (r, s) and (r, N-s) with the lower s, which Bitcoin and Ethereum require.
// Other signatures, and malformed ones, are returned unchanged.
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
