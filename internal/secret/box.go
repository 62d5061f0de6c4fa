package secret

import (
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"errors"

	"golang.org/x/crypto/chacha20poly1305"
)

// KeySize is the length in bytes of a seal secret, the key from which a node derives the keys that
// encrypt its secrets on disk.
const KeySize = 32

// BoxOverhead is the number of bytes that [Box.Seal] adds to a plaintext: a 24-byte random nonce
// before the ciphertext and a 16-byte authentication tag after it.
const BoxOverhead = chacha20poly1305.NonceSizeX + chacha20poly1305.Overhead

// ErrUnsealFailed is returned when sealed data cannot be decrypted. Either the data was sealed with
// a different seal secret, purpose or additional data, or it has been modified.
var ErrUnsealFailed = errors.New("secret: decryption failed: wrong seal secret, or corrupt data")

// A Box encrypts ("seals") data at rest with XChaCha20-Poly1305, under a key derived from a seal
// secret. It is safe for concurrent use.
//
// The derived key is stored on the Go heap, not in locked memory, for the lifetime of the Box.
type Box struct {
	aead cipher.AEAD
}

// NewBox returns a Box whose key is derived from sealSecret with HKDF-SHA256. The seal secret must
// be [KeySize] bytes long.
//
// purpose names the kind of data, such as "share" or "node key". Each purpose gets its own key, so
// data that was sealed for one purpose cannot be opened as another.
func NewBox(sealSecret *Bytes, purpose string) (*Box, error) {
	var aead cipher.AEAD
	var err error
	sealSecret.With(func(p []byte) {
		if len(p) != KeySize {
			err = errors.New("secret: a seal secret must be 32 bytes long")
			return
		}
		var key []byte
		if key, err = hkdf.Key(sha256.New, p, nil, "keycustodian v1 "+purpose, KeySize); err != nil {
			return
		}
		aead, err = chacha20poly1305.NewX(key)
		Wipe(key)
	})
	if err != nil {
		return nil, err
	}
	return &Box{aead: aead}, nil
}

// Seal encrypts plaintext and returns nonce || ciphertext || tag. additionalData is authenticated
// but not included in the result, so the same bytes must be passed to [Box.Open].
//
// The nonce is random. At 192 bits it is long enough that there is no practical limit on the number
// of calls.
func (b *Box) Seal(plaintext, additionalData []byte) []byte {
	nonce := make([]byte, chacha20poly1305.NonceSizeX, len(plaintext)+BoxOverhead)
	rand.Read(nonce)
	return b.aead.Seal(nonce, nonce, plaintext, additionalData) // appends to the nonce
}

// Open decrypts the result of [Box.Seal], or returns [ErrUnsealFailed]. The caller must wipe the
// plaintext.
func (b *Box) Open(sealed, additionalData []byte) ([]byte, error) {
	return b.OpenInto(nil, sealed, additionalData)
}

// OpenInto is like [Box.Open], but stores the plaintext in buffer if its capacity is sufficient.
func (b *Box) OpenInto(buffer, sealed, additionalData []byte) ([]byte, error) {
	if len(sealed) < BoxOverhead {
		return nil, ErrUnsealFailed
	}
	nonce, ciphertext := sealed[:chacha20poly1305.NonceSizeX], sealed[chacha20poly1305.NonceSizeX:]
	plaintext, err := b.aead.Open(buffer[:0], nonce, ciphertext, additionalData)
	if err != nil {
		return nil, ErrUnsealFailed
	}
	return plaintext, nil
}
