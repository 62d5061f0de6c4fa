// Package issuerkeys parses the public keys that verify an issuer's JSON Web Tokens (JWTs), from PEM or from a JSON Web
// Key (JWK) set. It supports RSA with 2048 to 4096 bits, P-256, P-384 and Ed25519. Its errors never quote key material.
// Programs outside this module cannot import it.
package issuerkeys

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/go-jose/go-jose/v4"

	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// MaxSet is the maximum number of entries in a JWK set.
const MaxSet = 100

// ed25519Base64Len is the length of an Ed25519 public key in unpadded base64. It is checked here because go-jose
// silently pads or truncates a key of another length.
const ed25519Base64Len = 43

const typesHint = "keys must be RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519"

// ErrUnusableSet means that a JWK set is well formed, but has no usable key or more than [MaxSet] entries.
var ErrUnusableSet = errors.New("the JWK set is unusable")

// A Key is one of an issuer's public keys.
type Key struct {
	ID     string // the "kid" (key ID) of the JWK; may be empty
	Public crypto.PublicKey
}

// Parse parses a file of keys to pin, which is either a JWK set or PEM with public keys or certificates. It returns the
// keys as DER SubjectPublicKeyInfo, sorted and without duplicates. skipped is as for [ParseSet]. Parse takes ownership
// of content.
func Parse(content []byte) (encoded [][]byte, skipped []string, err error) {
	var keys []Key
	content = textfile.Plain(content) // converts the text to UTF-8
	if bytes.HasPrefix(bytes.TrimSpace(content), []byte("{")) {
		keys, skipped, err = ParseSet(content)
	} else {
		keys, err = parsePEM(content)
	}
	if err != nil {
		return nil, nil, err
	}
	encoded = make([][]byte, len(keys))
	for i, key := range keys {
		if encoded[i], err = x509.MarshalPKIXPublicKey(key.Public); err != nil {
			return nil, nil, err
		}
	}
	slices.SortFunc(encoded, bytes.Compare)
	return slices.CompactFunc(encoded, bytes.Equal), skipped, nil
}

// ParseSet parses a JWK set. It skips the keys that cannot be used to verify JWTs, and returns a message for each in
// skipped. It returns an error that wraps [ErrUnusableSet] if no usable key remains.
func ParseSet(content []byte) (keys []Key, skipped []string, err error) {
	var set struct{ Keys []json.RawMessage }
	err = json.Unmarshal(content, &set)
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok { // the error's own text would quote the input
		line := 1 + bytes.Count(content[:max(syntax.Offset-1, 0)], []byte("\n"))
		return nil, nil, fmt.Errorf("not a JWK set: JSON syntax error in line %d", line)
	}
	if err != nil || set.Keys == nil {
		return nil, nil, errors.New(`not a JWK set: expected a JSON object with a "keys" array`)
	}
	if len(set.Keys) > MaxSet {
		return nil, nil, fmt.Errorf("%w: it has more than %d keys: use a set with only the issuer's signing keys",
			ErrUnusableSet, MaxSet)
	}
	for i, entry := range set.Keys {
		if key, err := parseJWK(entry); err != nil {
			skipped = append(skipped, fmt.Sprintf("key %d (kid %.100q) is skipped: %v", i+1, key.ID, err))
		} else {
			keys = append(keys, key)
		}
	}
	if len(keys) == 0 {
		reason := cmp.Or(strings.Join(skipped, "; "), typesHint)
		return nil, skipped, fmt.Errorf("%w: it has no public key for signatures: %s", ErrUnusableSet, reason)
	}
	return keys, skipped, nil
}

// parseJWK parses one entry of a JWK set, and returns the key's ID even with an error. It passes only the key material
// to go-jose, which would reject the key for a flaw in any other field, such as x5c or x5t.
func parseJWK(entry []byte) (Key, error) {
	// RFC 7517 and RFC 7518 define the fields. Kty is the key type: "RSA" has the numbers N and E, "EC" has X and Y on
	// the curve Crv, "OKP" (used for Ed25519) has only X, and "oct" is symmetric. Only a private key has D.
	var jwk struct{ Kid, Use, Kty, Crv, N, E, X, Y, D string }
	if err := json.Unmarshal(entry, &jwk); err != nil {
		return Key{ID: jwk.Kid}, errors.New("expected a JSON object whose kid, use, kty and key parameters are strings")
	}
	key := Key{ID: jwk.Kid}
	coordinateSize := map[string]int{"P-256": 32, "P-384": 48}[jwk.Crv] // in bytes; anySize for other keys
	isSupportedEC := jwk.Kty == "EC" && coordinateSize != anySize
	isEd25519 := jwk.Kty == "OKP" && jwk.Crv == "Ed25519"
	switch {
	case jwk.D != "" || jwk.Kty == "oct":
		return key, errors.New("expected a public key, found a private or secret key, which only the issuer may have")
	case jwk.Use != "" && jwk.Use != "sig" && jwk.Use != "jwt-svid": // SPIFFE uses "jwt-svid"
		return key, fmt.Errorf(`field "use" must be "sig", not %.20q`, jwk.Use)
	case jwk.Kty != "RSA" && !isSupportedEC && !isEd25519:
		return key, fmt.Errorf("unsupported key type %.20q: %s", strings.TrimSpace(jwk.Kty+" "+jwk.Crv), typesHint)
	}

	// Build a minimal JWK for go-jose to parse.
	fields := map[string]string{"kty": jwk.Kty, "crv": jwk.Crv,
		"n": canonicalNumber(jwk.N, anySize), "e": canonicalNumber(jwk.E, anySize),
		"x": canonicalNumber(jwk.X, coordinateSize), "y": canonicalNumber(jwk.Y, coordinateSize)}
	maps.DeleteFunc(fields, func(_, value string) bool { return value == "" })
	minimal, _ := json.Marshal(fields) // encoding a map of strings cannot fail
	var parsed jose.JSONWebKey
	if err := parsed.UnmarshalJSON(minimal); err != nil || (isEd25519 && len(fields["x"]) != ed25519Base64Len) {
		return key, errors.New("the key parameters (n and e, or x and y) are missing or damaged")
	}
	key.Public = parsed.Key
	if !Supported(key.Public) {
		return key, errors.New("the key's size or exponent is not supported: " + typesHint)
	}
	return key, nil
}

var toBase64URL = strings.NewReplacer("+", "-", "/", "_", "=", "")

// anySize is the size with which canonicalNumber leaves the length of a non-zero number unchanged.
const anySize = 0

// canonicalNumber re-encodes a number in unpadded base64url, as RFC 7518 requires, or returns "" if it is not base64.
// A number that fits in size bytes gets exactly that length. This is needed because some issuers publish padding, the
// standard base64 alphabet, or coordinates with too few or too many leading zeros.
func canonicalNumber(number string, size int) string {
	raw, err := base64.RawURLEncoding.DecodeString(toBase64URL.Replace(number))
	if err != nil {
		return ""
	}
	if digits := bytes.TrimLeft(raw, "\x00"); len(digits) <= size {
		raw = append(make([]byte, size-len(digits)), digits...)
	}
	return base64.RawURLEncoding.EncodeToString(raw)
}

func parsePEM(content []byte) (keys []Key, err error) {
	file, err := textfile.Blocks(bytes.TrimSpace(content))
	if err != nil {
		return nil, err
	}
	if len(file.Blocks) == 0 {
		return nil, errors.New("expected public keys or certificates in PEM, or a JWK set")
	}
	for i, block := range file.Blocks {
		var key Key
		switch block.Type {
		case "PUBLIC KEY":
			key.Public, err = x509.ParsePKIXPublicKey(publickey.NormaliseSPKI(block.Bytes))
		case "RSA PUBLIC KEY":
			key.Public, err = x509.ParsePKCS1PublicKey(block.Bytes)
		case "CERTIFICATE":
			var certificate *x509.Certificate
			if certificate, err = publickey.ParseCertificate(block.Bytes); err == nil {
				key.Public = certificate.PublicKey
			}
		default:
			return nil, fmt.Errorf("PEM block %d is neither a public key nor a certificate: "+
				"use a copy of the file without that block", i+1)
		}
		if err != nil || !Supported(key.Public) {
			return nil, fmt.Errorf("PEM block %d is damaged or has an unsupported key type: %s", i+1, typesHint)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// Supported reports whether a key may verify JWTs.
func Supported(key crypto.PublicKey) bool {
	switch key := key.(type) {
	case *rsa.PublicKey:
		return key.N.BitLen() >= 2048 && key.N.BitLen() <= 4096 && key.E >= 3
	case *ecdsa.PublicKey:
		return key.Curve == elliptic.P256() || key.Curve == elliptic.P384()
	case ed25519.PublicKey:
		return true
	}
	return false
}
