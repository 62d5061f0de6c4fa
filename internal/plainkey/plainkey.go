// Package plainkey has private keys that are not wrapped under a DKEK, on their way from an
// operator's machine to the node that imports them. docs/format.md has the format.
package plainkey

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// ErrUnsupported means that no cluster can hold a key of this kind or size.
var ErrUnsupported = errors.New("not supported")

// Key is a private key of a type that clusters have. It cannot be printed or encoded.
type Key struct {
	Private keyblob.PrivateKey
	Type    hsm.KeyType
	Public  []byte    // DER SubjectPublicKeyInfo; nil for a symmetric key
	Source  dkek.Hash // identifies the key, and gives nothing of it away
}

// New takes over a private key of package crypto, mldsa or keyblob, or the bytes of an AES key.
func New(private any) (Key, error) {
	switch p := private.(type) {
	case *rsa.PrivateKey:
		return of(keyblob.RSA{Key: p})
	case *ecdsa.PrivateKey:
		return of(keyblob.EC{Key: p})
	case ed25519.PrivateKey:
		return of(keyblob.Ed25519{Key: p})
	case *ed25519.PrivateKey:
		return of(keyblob.Ed25519{Key: *p})
	case []byte:
		return of(keyblob.AES{Key: p})
	case *mldsa.PrivateKey:
		defer func() { *p = mldsa.PrivateKey{} }()
		return of(keyblob.MLDSAOf(p))
	case keyblob.PrivateKey:
		return of(p)
	}
	return Key{}, fmt.Errorf("%w: it is no key of RSA, ECDSA, Ed25519 or ML-DSA", ErrUnsupported)
}

// of wipes a key that it refuses.
func of(private keyblob.PrivateKey) (k Key, err error) {
	defer func() {
		if err != nil {
			private.Wipe()
		}
	}()
	k.Private, k.Type = private, hsm.KeyType(keyblob.TypeNameOf(private))
	if k.Type.Family() == "" {
		return Key{}, fmt.Errorf("%w: a key of type %s", ErrUnsupported, k.Type)
	}
	plain, err := keyblob.MarshalPlain(private) // which checks the key
	if err != nil {
		return Key{}, err
	}
	defer secret.Wipe(plain)
	if k.Type.Symmetric() {
		mac := hmac.New(sha256.New, plain)
		mac.Write([]byte("keycustodian v1 key import"))
		mac.Sum(k.Source[:0])
		return k, nil
	}
	k.Public, err = keytype.MarshalPublic(private.Public())
	k.Source = sha256.Sum256(k.Public)
	return k, err
}

// Wipe overwrites keys, as far as [keyblob.PrivateKey] can.
func Wipe(keys ...Key) {
	for _, k := range keys {
		k.Private.Wipe()
	}
}

// Seal encrypts keys to the recipient of the ceremony whose Open has this hash.
func Seal(to dkek.PublicKey, open dkek.Hash, keys []Key) ([]byte, error) {
	parts, size := make([][]byte, len(keys)), 0
	for i, k := range keys {
		var err error
		if parts[i], err = keyblob.MarshalPlain(k.Private); err != nil {
			return nil, err
		}
		defer secret.Wipe(parts[i])
		size += 2 + len(parts[i])
	}
	all := secret.New(size)
	defer all.Wipe()
	all.With(func(p []byte) {
		for _, part := range parts {
			binary.BigEndian.PutUint16(p, uint16(len(part)))
			p = p[2+copy(p[2:], part):]
		}
	})
	return to.SealImport(open, all)
}

// Open reverses Seal for keys of one type. The caller wipes them.
func Open(with *dkek.RecipientKey, open dkek.Hash, sealed []byte, keyType hsm.KeyType) (keys []Key, err error) {
	all, err := with.OpenImport(open, sealed)
	if err != nil {
		return nil, errors.New("the keys are not encrypted to this node for this ceremony")
	}
	defer all.Wipe()
	all.With(func(p []byte) { keys, err = parse(p, keyType) })
	if err != nil {
		Wipe(keys...)
		return nil, err
	}
	return keys, nil
}

// parse also returns the keys that it has read before an error.
func parse(p []byte, keyType hsm.KeyType) (keys []Key, err error) {
	for len(p) > 0 {
		if len(p) < 2 || len(p) < 2+int(binary.BigEndian.Uint16(p)) {
			return keys, errors.New("the last key is cut off")
		}
		end := 2 + int(binary.BigEndian.Uint16(p))
		private, err := keyblob.ParsePlain(keyblob.TypeOf(keyType.Family()), p[2:end])
		if err != nil {
			return keys, err
		}
		k, err := of(private)
		if err != nil {
			return keys, err
		}
		if keys, p = append(keys, k), p[end:]; k.Type != keyType {
			return keys, fmt.Errorf("a key is of type %s, not %s", k.Type, keyType)
		}
	}
	return keys, nil
}
