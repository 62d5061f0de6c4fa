package keyblob

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/sha256"
	"errors"
	"fmt"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// tokenBlobKind is in the place where a SmartCard-HSM's blob has the key type. No type has this value.
const tokenBlobKind = 0x11

// TokenBlob is a key that a PKCS#11 token wrapped, with fields that the token's host
// added. Only Wrapped is authenticated: a caller that unwraps it must check that Public
// belongs to the key.
type TokenBlob struct {
	KCV     [KCVSize]byte    // of the DKEK that the token's wrapping key is derived from
	Type    Type             // any that is written
	Public  crypto.PublicKey // as [PrivateKey] returns it
	Wrapped []byte           // RFC 5649: a private key in PKCS#8, or the bytes of a symmetric key
}

// IsTokenBlob reports whether a blob is a [TokenBlob].
func IsTokenBlob(blob []byte) bool { return len(blob) > KCVSize && blob[KCVSize] == tokenBlobKind }

// TypeName returns the name of the key's type as hsm.KeyType has it, or "" if there is none.
func (b TokenBlob) TypeName() string {
	if b.Public == nil { // symmetric keys are whole blocks of RFC 5649
		return keytype.BySize(b.Type.Family(), 8*(len(b.Wrapped)-halfBlock)).Name
	}
	return keytype.FromPublicKey(b.Public).Name
}

// Bytes returns the encoded blob. Errors: [ErrMalformed], [ErrUnsupported].
func (b TokenBlob) Bytes() ([]byte, error) {
	public, err := b.marshalPublic()
	if err != nil {
		return nil, fmt.Errorf("keyblob: token blob: %w", err)
	}
	size := KCVSize + 4 + len(public) + len(b.Wrapped)
	if len(b.Wrapped) < minWrappedSize || size > MaxBlob {
		return nil, fmt.Errorf("keyblob: token blob: %w: %d bytes of wrapped key", ErrMalformed, len(b.Wrapped))
	}
	w := newWriter()
	w.raw(b.KCV[:])
	w.byte(tokenBlobKind)
	w.byte(byte(b.Type))
	w.lengthPrefixed(public)
	w.raw(b.Wrapped)
	return clone(w.b), nil
}

// marshalPublic returns the public key as it is in the blob: DER, empty for a symmetric key.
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

// ParseTokenBlob reads a blob without decrypting it, so nothing in it is proven. The
// TokenBlob keeps no reference to blob. Errors: [ErrMalformed], [ErrUnsupported].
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
	copy(b.KCV[:], r.raw(KCVSize+1, "check value"))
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
	// Each blob has only one valid encoding.
	if canonical, err := b.marshalPublic(); err != nil {
		return TokenBlob{}, err
	} else if !bytes.Equal(canonical, public) {
		return TokenBlob{}, fmt.Errorf("%w: the public key is not in DER", ErrMalformed)
	}
	if b.Wrapped = clone(r.rest); len(b.Wrapped) < minWrappedSize || len(b.Wrapped)%halfBlock != 0 {
		return TokenBlob{}, fmt.Errorf("%w: %d bytes of wrapped key", ErrMalformed, len(b.Wrapped))
	}
	return b, nil
}

// TokenKey returns the AES-256 key under which a PKCS#11 token wraps for this DKEK.
// Provisioning puts it into the token once. The caller wipes it. After Wipe it is empty.
func (k *Keys) TokenKey() *secret.Bytes { return k.copyDerivedKey(tokenKeyOffset) }

// copyDerivedKey returns the derived key of 32 bytes at an offset. After Wipe it is empty.
func (k *Keys) copyDerivedKey(offset int) *secret.Bytes {
	key := secret.New(sha256.Size)
	if err := k.withDerived(func(derived []byte) error {
		key.With(func(p []byte) { copy(p, derived[offset:]) })
		return nil
	}); err != nil {
		key.Wipe()
	}
	return key
}

// WrapForToken returns the key's blob as a PKCS#11 token under this DKEK makes it. The
// blob is always the same, and has no algorithm list. Errors are those of [Keys.Wrap].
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
		block, err := aes.NewCipher(derived[tokenKeyOffset:yubihsmKeyOffset])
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

// decryptTokenBlob returns the parts of a TokenBlob whose check value is right. The caller wipes the plaintext.
func decryptTokenBlob(blob, derived []byte) (TokenBlob, []byte, error) {
	b, err := parseTokenBlob(blob)
	if err != nil {
		return b, nil, err
	}
	block, err := aes.NewCipher(derived[tokenKeyOffset:yubihsmKeyOffset])
	if err != nil {
		return b, nil, err
	}
	plaintext, err := UnwrapKey(block, b.Wrapped)
	return b, plaintext, err
}

// unwrapTokenBlob is Unwrap for a TokenBlob whose check value is right.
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

// ShortKeyHash returns SHA-256 of the wrapped key in a token's blob, if that is so short that it could also be an HMAC key.
// It returns nil for every other blob. The type in such a blob is not authenticated, and the hash does not depend on it.
func ShortKeyHash(blob []byte) []byte {
	const longestHMACKey = 64
	b, err := parseTokenBlob(blob)
	if err != nil || len(b.Wrapped) > WrappedSize(longestHMACKey) {
		return nil
	}
	sum := sha256.Sum256(b.Wrapped)
	return sum[:]
}
