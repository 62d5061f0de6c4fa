// Package issuerkeys reads the public keys with which an issuer signs JWTs: RSA with 2048 to 4096 bits, P-256, P-384
// and Ed25519. Its errors never repeat a key. Programs outside this module cannot import it.
package issuerkeys

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/go-jose/go-jose/v4"

	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// MaxSet is the most entries that a JWK set may have.
const MaxSet = 100

const wanted = "want RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519"

// Key is a key of an issuer.
type Key struct {
	ID     string // its kid; may be empty
	Public crypto.PublicKey
}

// Parse reads a file with keys to pin: a JWK set, or PEM with public keys or certificates. It returns each key once,
// as DER SubjectPublicKeyInfo, in ascending order. It takes over content.
func Parse(content []byte) ([][]byte, error) {
	content = textfile.Plain(content)
	parse := parsePEM
	if bytes.HasPrefix(bytes.TrimSpace(content), []byte("{")) {
		parse = ParseSet
	}
	keys, err := parse(content)
	if err != nil {
		return nil, err
	}
	all := make([][]byte, len(keys))
	for i, key := range keys {
		if all[i], err = x509.MarshalPKIXPublicKey(key.Public); err != nil {
			return nil, err
		}
	}
	slices.SortFunc(all, bytes.Compare)
	return slices.CompactFunc(all, bytes.Equal), nil
}

// ParseSet reads a JWK set. It skips the keys that cannot verify a JWT here, but one must be left.
func ParseSet(content []byte) (keys []Key, err error) {
	var set struct{ Keys []json.RawMessage }
	err = json.Unmarshal(content, &set)
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok { // its own text repeats a character
		line := 1 + bytes.Count(content[:max(syntax.Offset-1, 0)], []byte("\n"))
		return nil, fmt.Errorf("not a JWK set: JSON syntax error in line %d", line)
	}
	if err != nil || set.Keys == nil {
		return nil, errors.New(`not a JWK set: want a JSON object with the list "keys"`)
	}
	if len(set.Keys) > MaxSet {
		return nil, fmt.Errorf("the JWK set has more than %d keys", MaxSet)
	}
	for _, entry := range set.Keys {
		var key jose.JSONWebKey
		if key.UnmarshalJSON(entry) == nil && (key.Use == "" || key.Use == "sig") && Supported(key.Key) {
			keys = append(keys, Key{key.KeyID, key.Key})
		}
	}
	if len(keys) == 0 {
		return nil, errors.New("the JWK set has no public key for signatures: " + wanted)
	}
	return keys, nil
}

func parsePEM(content []byte) (keys []Key, err error) {
	file, err := textfile.Blocks(bytes.TrimSpace(content))
	if err != nil {
		return nil, err
	}
	if len(file.Blocks) == 0 {
		return nil, errors.New("want public keys or certificates in PEM, or a JWK set")
	}
	for i, block := range file.Blocks {
		var key Key
		switch block.Type {
		case "PUBLIC KEY":
			key.Public, err = x509.ParsePKIXPublicKey(publickey.Standard(block.Bytes))
		case "RSA PUBLIC KEY":
			key.Public, err = x509.ParsePKCS1PublicKey(block.Bytes)
		case "CERTIFICATE":
			var certificate *x509.Certificate
			if certificate, err = publickey.ParseCertificate(block.Bytes); err == nil {
				key.Public = certificate.PublicKey
			}
		default:
			return nil, fmt.Errorf("PEM block %d is neither a public key nor a certificate", i+1)
		}
		if err != nil || !Supported(key.Public) {
			return nil, fmt.Errorf("PEM block %d is damaged or has another type of key: %s", i+1, wanted)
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
