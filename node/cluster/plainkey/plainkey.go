// Package plainkey carries private keys that are not yet wrapped under a DKEK from an operator's machine to the node
// that imports them. The sender creates each [Key] with [New] or [Borrow] and encrypts the keys with [Seal]. The node
// decrypts them with [Open]. docs/format.md specifies the format. Its API may change in any release.
package plainkey

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/mldsa"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// ErrUnsupported means that no cluster can hold a key of this kind or size.
var ErrUnsupported = errors.New("not supported")

// lengthPrefixSize is the size of the big-endian length that precedes each key in the plaintext of [Seal].
const lengthPrefixSize = 2

// A Key is a private or symmetric key of a supported type. Its secret part cannot be printed or encoded.
type Key struct {
	Private keyblob.PrivateKey
	Type    hsm.KeyType
	Public  []byte    // DER SubjectPublicKeyInfo; nil for a symmetric key
	Source  dkek.Hash // a fingerprint: the hash of Public or, for a symmetric key, an HMAC under that key
}

// New creates a Key from a private key of the standard library, mldsa or keyblob, or from the bytes of an AES key.
// It takes ownership of private, which the caller must not use afterwards.
func New(private any) (Key, error) {
	converted, err := convert(private)
	if err != nil {
		return Key{}, err
	}
	if original, ok := private.(*mldsa.PrivateKey); ok {
		*original = mldsa.PrivateKey{} // convert has made a copy, so wipe the original
	}
	return identifyOrWipe(converted)
}

// Borrow is like [New], but the caller retains ownership of private. If want is not empty, the key must have that
// type. If want is a symmetric type, private may also be a [*secret.Bytes] that holds the raw key.
//
// The caller must call release, even after an error, to wipe any copy that Borrow has made.
func Borrow(private crypto.PrivateKey, want hsm.KeyType) (k Key, release func(), err error) {
	release = func() {} // a key that shares memory with private must not be wiped
	var converted keyblob.PrivateKey
	if s, ok := private.(*secret.Bytes); ok && want.Symmetric() {
		var raw []byte
		s.With(func(p []byte) { raw = bytes.Clone(p) })
		converted = keyblob.HMAC{Key: raw}
		if want.Family() == hsm.FamilyAES {
			converted = keyblob.AES{Key: raw}
		}
		release = converted.Wipe
	} else if converted, err = convert(private); err != nil {
		return Key{}, release, err
	}
	if _, isMLDSA := private.(*mldsa.PrivateKey); isMLDSA {
		release = converted.Wipe // convert has made a copy
	}
	k, err = identify(converted)
	if err == nil && want != "" && k.Type != want {
		return k, release, fmt.Errorf("the key is of type %s, not %s", k.Type, want)
	}
	return k, release, err
}

// convert returns private as a [keyblob.PrivateKey]. The result shares memory with private, except that an
// [*mldsa.PrivateKey] is copied.
func convert(private crypto.PrivateKey) (keyblob.PrivateKey, error) {
	switch p := private.(type) {
	case *rsa.PrivateKey:
		return keyblob.RSA{Key: p}, nil
	case *ecdsa.PrivateKey:
		return keyblob.EC{Key: p}, nil
	case ed25519.PrivateKey:
		return keyblob.Ed25519{Key: p}, nil
	case *ed25519.PrivateKey:
		return keyblob.Ed25519{Key: *p}, nil
	case []byte:
		return keyblob.AES{Key: p}, nil
	case *mldsa.PrivateKey:
		return keyblob.MLDSAOf(p), nil
	case keyblob.PrivateKey:
		return p, nil
	}
	return nil, fmt.Errorf("%w: the key must be RSA, ECDSA, Ed25519 or ML-DSA", ErrUnsupported)
}

// identifyOrWipe is like identify, but wipes the key on an error.
func identifyOrWipe(private keyblob.PrivateKey) (k Key, err error) {
	if k, err = identify(private); err != nil {
		private.Wipe()
	}
	return k, err
}

// identify validates a key, and derives its type, public key and Source hash.
func identify(private keyblob.PrivateKey) (k Key, err error) {
	k.Private, k.Type = private, hsm.KeyType(keyblob.TypeNameOf(private))
	if k.Type.Family() == "" {
		return Key{}, fmt.Errorf("%w: a key of type %s", ErrUnsupported, k.Type)
	}
	plain, err := keyblob.MarshalPlain(private) // also validates the key
	if err != nil {
		return Key{}, err
	}
	defer secret.Wipe(plain)
	if k.Type.Symmetric() {
		mac := hmac.New(sha256.New, plain)
		mac.Write([]byte("keycustodian v1 key import"))
		k.Source = dkek.Hash(mac.Sum(nil))
		return k, nil
	}
	k.Public, err = keytype.MarshalPublic(private.Public())
	k.Source = sha256.Sum256(k.Public)
	return k, err
}

// Wipe overwrites keys in memory, within the limits of [keyblob.PrivateKey].
func Wipe(keys ...Key) {
	for _, k := range keys {
		k.Private.Wipe()
	}
}

// Seal encrypts keys to the recipient of an import ceremony, and binds them to the hash of the ceremony's request.
// In the plaintext, each key is preceded by its length in two bytes.
func Seal(to dkek.PublicKey, requestHash dkek.Hash, keys []Key) ([]byte, error) {
	parts, size := make([][]byte, len(keys)), 0
	for i, k := range keys {
		var err error
		if parts[i], err = keyblob.MarshalPlain(k.Private); err != nil {
			return nil, err
		}
		defer secret.Wipe(parts[i])
		size += lengthPrefixSize + len(parts[i])
	}
	plaintext := secret.New(size)
	defer plaintext.Wipe()
	plaintext.With(func(p []byte) {
		for _, part := range parts {
			binary.BigEndian.PutUint16(p, uint16(len(part)))
			copy(p[lengthPrefixSize:], part)
			p = p[lengthPrefixSize+len(part):]
		}
	})
	return to.SealImport(requestHash, plaintext)
}

// Open decrypts the result of [Seal]. All keys must have the type keyType. The caller must wipe them.
func Open(
	recipient *dkek.RecipientKey, requestHash dkek.Hash, sealed []byte, keyType hsm.KeyType,
) (keys []Key, err error) {
	plaintext, err := recipient.OpenImport(requestHash, sealed)
	if err != nil {
		return nil, errors.New("cannot decrypt the keys: they are not encrypted to this node for this ceremony")
	}
	defer plaintext.Wipe()
	plaintext.With(func(p []byte) { keys, err = parseKeys(p, keyType) })
	if err != nil {
		Wipe(keys...)
		return nil, err
	}
	return keys, nil
}

// parseKeys parses length-prefixed keys. On an error, it also returns the keys parsed so far, for the caller to wipe.
func parseKeys(p []byte, keyType hsm.KeyType) (keys []Key, err error) {
	for len(p) > 0 {
		if len(p) < lengthPrefixSize || len(p) < lengthPrefixSize+int(binary.BigEndian.Uint16(p)) {
			return keys, errors.New("invalid import data: the last key is truncated")
		}
		end := lengthPrefixSize + int(binary.BigEndian.Uint16(p))
		private, err := keyblob.ParsePlain(keyblob.TypeOf(keyType.Family()), p[lengthPrefixSize:end])
		if err != nil {
			return keys, err
		}
		k, err := identifyOrWipe(private)
		if err != nil {
			return keys, err
		}
		keys, p = append(keys, k), p[end:]
		if k.Type != keyType {
			return keys, fmt.Errorf("one of the keys to import is of type %s, not %s", k.Type, keyType)
		}
	}
	return keys, nil
}
