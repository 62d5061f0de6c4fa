package keyblob

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rsa"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// tokenBlobKind marks a TokenBlob. It is stored where a SmartCard-HSM blob has its Type, and is not a valid Type.
const tokenBlobKind = 0x11

// TokenBlob is a key wrapped by a PKCS#11 token, together with metadata that the token's host added.
// Only Wrapped is authenticated, so a caller that unwraps it must check that Public matches the key.
//
// The encoding is the KCV, tokenBlobKind, the type, the length-prefixed public key and the wrapped key.
type TokenBlob struct {
	KCV     [KCVSize]byte    // key check value of the DKEK from which the wrapping key is derived
	Type    Type             // any defined type except TypeRSACRT
	Public  crypto.PublicKey // the result of PrivateKey.Public; nil for a symmetric key
	Wrapped []byte           // the PKCS#8 or raw symmetric key, wrapped according to RFC 5649
}

// IsTokenBlob reports whether blob is marked as a [TokenBlob]. It does not validate the blob.
func IsTokenBlob(blob []byte) bool { return len(blob) > KCVSize && blob[KCVSize] == tokenBlobKind }

// TypeName returns the name of the key's hsm.KeyType, or "" if no key type matches.
func (b TokenBlob) TypeName() string {
	if b.Public == nil {
		// Symmetric keys need no padding, so wrapping adds exactly half an AES block to their size.
		return keytype.BySize(b.Type.Family(), 8*(len(b.Wrapped)-halfBlock)).Name
	}
	return keytype.FromPublicKey(b.Public).Name
}

// Bytes returns the encoded blob. The error wraps [ErrMalformed] or [ErrUnsupported].
func (b TokenBlob) Bytes() ([]byte, error) {
	public, err := b.marshalPublic()
	if err != nil {
		return nil, fmt.Errorf("keyblob: token blob: %w", err)
	}
	size := KCVSize + 4 + len(public) + len(b.Wrapped) // kind, type and length prefix take 4 bytes
	if len(b.Wrapped) < minWrappedSize || size > MaxBlob {
		return nil, fmt.Errorf("keyblob: token blob: %w: %d bytes of wrapped key", ErrMalformed, len(b.Wrapped))
	}
	w := newWriter()
	w.raw(b.KCV[:])
	w.byte(tokenBlobKind)
	w.byte(byte(b.Type))
	w.lengthPrefixed(public)
	w.raw(b.Wrapped)
	return clone(w.buf), nil
}

// marshalPublic checks that b.Public matches b.Type, and returns it in DER. It returns nil for a symmetric key.
func (b TokenBlob) marshalPublic() ([]byte, error) {
	matches := false
	switch b.Type {
	case TypeRSA:
		_, matches = b.Public.(*rsa.PublicKey)
	case TypeEC:
		_, matches = b.Public.(*ecdsa.PublicKey)
	case TypeEd25519:
		_, matches = b.Public.(ed25519.PublicKey)
	case TypeMLDSA:
		_, matches = b.Public.(*mldsa.PublicKey)
	case TypeAES, TypeHMAC:
		if b.Public == nil {
			return nil, nil
		}
	default:
		return nil, fmt.Errorf("%w: %s", ErrUnsupported, b.Type)
	}
	if !matches {
		return nil, fmt.Errorf("%w: a public key of type %T with a key of type %s", ErrMalformed, b.Public, b.Type)
	}
	der, err := keytype.MarshalPublic(b.Public)
	if err != nil {
		return nil, fmt.Errorf("%w: public key: %w", ErrUnsupported, err)
	}
	return der, nil
}

// ParseTokenBlob parses a blob without decrypting it, so no field of the result is verified. The result
// does not alias blob. The error wraps [ErrMalformed] or [ErrUnsupported].
func ParseTokenBlob(blob []byte) (TokenBlob, error) {
	parsed, err := parseTokenBlob(blob)
	if err != nil {
		return TokenBlob{}, fmt.Errorf("keyblob: token blob: %w", err)
	}
	return parsed, nil
}

func parseTokenBlob(blob []byte) (TokenBlob, error) {
	if !IsTokenBlob(blob) || len(blob) > MaxBlob {
		return TokenBlob{}, fmt.Errorf("%w: %d bytes that are not the blob of a PKCS#11 token", ErrMalformed, len(blob))
	}
	r := &reader{rest: blob}
	var b TokenBlob
	copy(b.KCV[:], r.raw(KCVSize+1, "check value")) // also skips tokenBlobKind
	if kind := r.raw(1, "type"); kind != nil {
		b.Type = Type(kind[0])
	}
	public := r.lengthPrefixed(MaxBlob, "public key")
	if r.err != nil {
		return TokenBlob{}, r.err
	}
	if len(public) > 0 {
		var err error
		if b.Public, err = keytype.ParsePublic(public); err != nil {
			return TokenBlob{}, fmt.Errorf("%w: public key: %w", ErrMalformed, err)
		}
	}

	// Require the canonical encoding, so that each blob has only one valid form.
	if canonical, err := b.marshalPublic(); err != nil {
		return TokenBlob{}, err
	} else if !bytes.Equal(canonical, public) {
		return TokenBlob{}, fmt.Errorf("%w: the public key is not in DER", ErrMalformed)
	}
	b.Wrapped = clone(r.rest)
	if len(b.Wrapped) < minWrappedSize || len(b.Wrapped)%halfBlock != 0 {
		return TokenBlob{}, fmt.Errorf("%w: %d bytes of wrapped key", ErrMalformed, len(b.Wrapped))
	}
	return b, nil
}

// TokenKey returns a copy of the AES-256 wrapping key for PKCS#11 tokens, which is loaded into a token
// once, during provisioning. The caller must wipe the copy. After [Keys.Wipe], the result is empty.
func (k *Keys) TokenKey() *secret.Bytes { return k.copyDerivedKey(tokenKeyOffset) }

// copyDerivedKey returns a copy of one of the 32-byte keys that are derived from the DKEK. They share a buffer, and
// offset is the key's position in it. After Wipe, the result is empty.
func (k *Keys) copyDerivedKey(offset int) *secret.Bytes {
	key := secret.New(sha256.Size)
	err := k.withDerived(func(derived []byte) error {
		key.With(func(p []byte) { copy(p, derived[offset:]) })
		return nil
	})
	if err != nil {
		key.Wipe()
	}
	return key
}

// WrapForToken wraps key as a PKCS#11 token with this DKEK would, and returns the encoded [TokenBlob].
// The result is deterministic. Unlike a SmartCard-HSM blob, it does not list the algorithms that the key may be
// used with. The errors are those of [Keys.Wrap].
func (k *Keys) WrapForToken(key PrivateKey) ([]byte, error) {
	if key == nil {
		return nil, errors.New("keyblob: wrap: no key")
	}
	var blob []byte
	err := k.withDerived(func(derived []byte) error {
		plaintext, err := MarshalPlain(key)
		if err != nil {
			return err
		}
		defer secret.Wipe(plaintext)
		block, err := newTokenCipher(derived)
		if err != nil {
			return err
		}
		wrapped, err := WrapKey(block, plaintext)
		if err != nil {
			return err
		}
		blob, err = TokenBlob{KCV: k.kcv, Type: key.Type(), Public: key.Public(), Wrapped: wrapped}.Bytes()
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("keyblob: wrap for a token: %s: %w", key.Type(), err)
	}
	return blob, nil
}

// decryptTokenBlob parses a token blob and decrypts its key. derived holds the wrapping keys derived from the
// DKEK. The caller must have checked the blob's KCV, and must wipe the plaintext.
func decryptTokenBlob(blob, derived []byte) (TokenBlob, []byte, error) {
	b, err := parseTokenBlob(blob)
	if err != nil {
		return b, nil, err
	}
	block, err := newTokenCipher(derived)
	if err != nil {
		return b, nil, err
	}
	plaintext, err := UnwrapKey(block, b.Wrapped)
	return b, plaintext, err
}

// unwrapTokenBlob implements Unwrap for a token blob whose KCV the caller has checked.
// If constantTime is true, it rejects keys on curves that have no constant-time implementation.
func unwrapTokenBlob(blob, derived []byte, constantTime bool) (PrivateKey, error) {
	b, plaintext, err := decryptTokenBlob(blob, derived)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(plaintext)
	// The curve is read from the plaintext, because b.Public is not authenticated.
	if err := checkCurveAllowed(keytype.FromPKCS8(plaintext), constantTime); err != nil {
		return nil, err
	}
	key, err := ParsePlain(b.Type, plaintext)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", b.Type, err)
	}
	if !keytype.PublicKeysEqual(key.Public(), b.Public) {
		key.Wipe()
		return nil, fmt.Errorf("%s: %w: public key does not belong to the private key", b.Type, ErrMalformed)
	}
	return key, nil
}

// ShortKeyHash returns the SHA-256 hash of the ciphertext in a token blob, if the key is short enough to
// pass as an HMAC key. It returns nil for every other blob.
//
// The type in a token blob is not authenticated, and any 32, 48 or 64 bytes are a valid HMAC key. The blob of
// an AES-256 key, for example, could therefore be relabelled and imported again as an HMAC key. The hash does
// not depend on the type, so callers can use it to recognise such a key.
func ShortKeyHash(blob []byte) []byte {
	const longestHMACKey = 64
	b, err := parseTokenBlob(blob)
	if err != nil || len(b.Wrapped) > WrappedSize(longestHMACKey) {
		return nil
	}
	sum := sha256.Sum256(b.Wrapped)
	return sum[:]
}
