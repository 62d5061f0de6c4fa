package keyblob

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Keys holds the wrapping keys that are derived from one DKEK. It is safe for concurrent use.
//
// There are four keys of 32 bytes: an encryption key and a MAC key for SmartCard-HSMs, and one wrapping key
// each for PKCS#11 tokens and YubiHSMs.
type Keys struct {
	kcv     [KCVSize]byte
	derived *secret.Bytes // the four keys, concatenated
}

// These are the offsets of the keys in Keys.derived. The SmartCard-HSM encryption key is at offset 0.
const (
	macKeyOffset     = sha256.Size
	tokenKeyOffset   = 2 * sha256.Size
	yubihsmKeyOffset = 3 * sha256.Size
	derivedSize      = 4 * sha256.Size
)

// NewKeys derives the wrapping keys from dkek, which must be [DKEKSize] bytes long. It does not retain
// dkek. The caller must wipe both dkek and the result.
func NewKeys(dkek *secret.Bytes) (*Keys, error) {
	const encKeyCounter, macKeyCounter = 1, 2 // fixed by the SmartCard-HSM format
	k := &Keys{derived: secret.New(derivedSize)}
	var err error
	dkek.With(func(rawDKEK []byte) {
		if len(rawDKEK) != DKEKSize {
			err = fmt.Errorf("keyblob: a DKEK must be %d bytes, not %d", DKEKSize, len(rawDKEK))
			return
		}
		k.derived.With(func(derived []byte) {
			sum := sha256.Sum256(rawDKEK)
			copy(k.kcv[:], sum[:])
			secret.Wipe(sum[:])
			deriveCardKey(derived[:macKeyOffset], rawDKEK, encKeyCounter)
			deriveCardKey(derived[macKeyOffset:tokenKeyOffset], rawDKEK, macKeyCounter)
			derivePurposeKey("keycustodian v1 pkcs11 wrapping key", derived[tokenKeyOffset:yubihsmKeyOffset], rawDKEK)
			derivePurposeKey("keycustodian v1 yubihsm wrapping key", derived[yubihsmKeyOffset:], rawDKEK)
		})
	})
	if err != nil {
		k.Wipe()
		return nil, err
	}
	return k, nil
}

// deriveCardKey sets out to SHA-256(dkek || 00 00 00 counter), as a SmartCard-HSM does.
func deriveCardKey(out, dkek []byte, counter byte) {
	var input [DKEKSize + 4]byte
	copy(input[:], dkek)
	input[len(input)-1] = counter
	sum := sha256.Sum256(input[:])
	copy(out, sum[:])
	secret.Wipe(input[:])
	secret.Wipe(sum[:])
}

// derivePurposeKey sets out, which must be 32 bytes long, to HMAC-SHA-256(dkek, purpose).
func derivePurposeKey(purpose string, out, dkek []byte) {
	mac := hmac.New(sha256.New, dkek)
	mac.Write([]byte(purpose))
	mac.Sum(out[:0])
}

// KCV returns the DKEK's key check value: the first 8 bytes of SHA-256(DKEK).
func (k *Keys) KCV() [KCVSize]byte { return k.kcv }

// Wipe erases the keys. Later calls of Wrap and Unwrap return [ErrWiped].
func (k *Keys) Wipe() { k.derived.Wipe() }

// Wrap encrypts key and returns it as a SmartCard-HSM blob. The encryption is randomised, so two blobs
// of the same key differ. Wrap validates the key as Unwrap does, so that the blob can be unwrapped.
// It returns [ErrUnsupported] or [ErrMalformed] for a key that fails validation.
func (k *Keys) Wrap(key PrivateKey) ([]byte, error) {
	if key == nil {
		return nil, errors.New("keyblob: wrap: no key")
	}
	var blob []byte
	err := k.withDerived(func(derived []byte) error {
		enc, mac, err := newCardCiphers(derived)
		if err != nil {
			return err
		}
		blob, err = k.wrap(key, enc, mac)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("keyblob: wrap: %s: %w", key.Type(), err)
	}
	return blob, nil
}

// wrap builds a SmartCard-HSM blob: an unencrypted header, the key encrypted with AES-CBC, and a CMAC of both.
func (k *Keys) wrap(key PrivateKey, enc, mac cipher.Block) ([]byte, error) {
	algorithms := key.algorithms()
	if len(algorithms) > MaxAlgorithms {
		return nil, fmt.Errorf("%w: a list of %d algorithms, at most %d",
			ErrUnsupported, len(algorithms), MaxAlgorithms)
	}
	w := newWriter()
	w.raw(k.kcv[:])
	w.byte(byte(key.Type()))
	w.lengthPrefixed([]byte(key.Type().oid()))
	w.lengthPrefixed(algorithms)
	w.lengthPrefixed(nil) // access conditions
	w.lengthPrefixed(nil) // key identifier

	start := len(w.buf)
	// The format fixes the initialisation vector at zero, so a random prefix randomises the ciphertext.
	rand.Read(w.extend(saltSize))
	if err := key.encode(w); err != nil {
		secret.Wipe(w.buf)
		return nil, err
	}

	// Pad with 0x80 and zeros to whole AES blocks, and encrypt in place. The MAC also covers the header.
	w.byte(0x80)
	w.extend((aes.BlockSize - (len(w.buf)-start)%aes.BlockSize) % aes.BlockSize)
	cipher.NewCBCEncrypter(enc, make([]byte, aes.BlockSize)).CryptBlocks(w.buf[start:], w.buf[start:])
	tag := CMAC(mac, w.buf)
	w.raw(tag[:])
	return clone(w.buf), nil
}

// Unwrap decrypts the blob of a SmartCard-HSM or a PKCS#11 token and returns its key, which the caller
// must wipe.
//
// It returns [ErrWrongDKEK] if the blob belongs to a different DKEK, and [ErrDamaged] if its integrity
// check fails. For a SmartCard-HSM blob, both checks precede decryption. It returns [ErrMalformed] for
// an invalid layout or a key whose parts do not match, and [ErrUnsupported] for an unsupported key or
// a YubiHSM blob.
func (k *Keys) Unwrap(blob []byte) (PrivateKey, error) { return k.unwrapBlob(blob, false) }

// UnwrapConstantTime is like Unwrap, but returns [ErrUnsupported] for a key on P-192, a Brainpool curve or secp256k1
// before it computes with that key. The time that Unwrap takes to check such a key depends on the private scalar, so
// use this method wherever clients can cause a blob to be unwrapped repeatedly.
func (k *Keys) UnwrapConstantTime(blob []byte) (PrivateKey, error) { return k.unwrapBlob(blob, true) }

// Authenticate verifies the MAC of a SmartCard-HSM blob without decrypting the key, which shows that the blob was
// wrapped under this DKEK. Its errors are those of Unwrap, and [ErrUnsupported] for the blob of a PKCS#11 token.
func (k *Keys) Authenticate(blob []byte) error {
	if err := k.checkDecryptable(blob); err != nil {
		return err
	}
	if IsTokenBlob(blob) {
		return fmt.Errorf("%w: a token's blob has no separate MAC", ErrUnsupported)
	}
	return k.withDerived(func(derived []byte) error {
		_, mac, err := newCardCiphers(derived)
		if err != nil {
			return err
		}
		return verifyCardMAC(mac, blob)
	})
}

// verifyCardMAC returns ErrDamaged unless blob, which must have passed checkDecryptable, ends with its own MAC.
func verifyCardMAC(mac cipher.Block, blob []byte) error {
	tag := CMAC(mac, blob[:len(blob)-macSize])
	if !equal(tag[:], blob[len(blob)-macSize:]) {
		return ErrDamaged
	}
	return nil
}

// unwrapBlob implements Unwrap and, if constantTime is true, UnwrapConstantTime.
func (k *Keys) unwrapBlob(blob []byte, constantTime bool) (PrivateKey, error) {
	var key PrivateKey
	err := k.withDerived(func(derived []byte) (err error) {
		key, err = k.unwrapWithDerived(blob, derived, constantTime)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("keyblob: unwrap: %w", err)
	}
	return key, nil
}

// unwrapWithDerived is unwrapBlob for a caller that is already inside withDerived.
func (k *Keys) unwrapWithDerived(blob, derived []byte, constantTime bool) (PrivateKey, error) {
	if err := k.checkDecryptable(blob); err != nil {
		return nil, err
	}
	if IsTokenBlob(blob) {
		return unwrapTokenBlob(blob, derived, constantTime)
	}
	header, plaintext, err := decryptCardBlob(blob, derived)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(plaintext)
	if err := header.checkSupported(); err != nil {
		return nil, err
	}
	key, err := decode(header, plaintext, constantTime)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", header.Type, err)
	}
	return key, nil
}

// checkDecryptable returns an error unless blob has a plausible length, carries this DKEK's check value,
// and is in a format that this package can decrypt.
func (k *Keys) checkDecryptable(blob []byte) error {
	switch {
	case len(blob) < KCVSize+macSize || len(blob) > MaxBlob:
		return fmt.Errorf("%w: %d bytes", ErrMalformed, len(blob))
	case !equal(blob[:KCVSize], k.kcv[:]):
		return fmt.Errorf("%w: its check value is %s, this DKEK's is %s", ErrWrongDKEK,
			hex.EncodeToString(blob[:KCVSize]), hex.EncodeToString(k.kcv[:]))
	case IsYubiHSMBlob(blob):
		return fmt.Errorf("%w: a YubiHSM wrapped it, and only a YubiHSM reads it", ErrUnsupported)
	}
	return nil
}

// decryptCardBlob verifies the MAC of a SmartCard-HSM blob, and returns its header and plaintext. The blob
// must have passed checkDecryptable. The caller must wipe the plaintext.
func decryptCardBlob(blob, derived []byte) (Header, []byte, error) {
	enc, mac, err := newCardCiphers(derived)
	if err != nil {
		return Header{}, nil, err
	}
	if err := verifyCardMAC(mac, blob); err != nil {
		return Header{}, nil, err
	}
	header, ciphertext, err := splitBlob(blob)
	if err != nil {
		return Header{}, nil, err
	}
	plaintext := make([]byte, len(ciphertext))
	cipher.NewCBCDecrypter(enc, make([]byte, aes.BlockSize)).CryptBlocks(plaintext, ciphertext)
	return header, plaintext, nil
}

// checkSupported returns ErrUnsupported for a header that this package would misinterpret.
func (h Header) checkSupported() error {
	if h.Type.Family() == "" {
		return fmt.Errorf("%w: %s", ErrUnsupported, h.Type)
	}
	// AES is exempt because some devices encode its OID incorrectly.
	if h.Type != TypeAES && string(h.DefaultAlgorithm) != h.Type.oid() {
		return fmt.Errorf("%w: %s: default algorithm %x", ErrUnsupported, h.Type, h.DefaultAlgorithm)
	}
	// PrivateKey cannot represent these fields, so unwrapping would silently drop a restriction.
	if len(h.AccessConditions) > 0 || len(h.KeyOID) > 0 {
		return fmt.Errorf("%w: %s: access conditions or a key identifier", ErrUnsupported, h.Type)
	}
	return nil
}

// decode parses the plaintext of a SmartCard-HSM blob whose header has passed checkSupported.
func decode(h Header, plaintext []byte, constantTime bool) (PrivateKey, error) {
	r := &reader{rest: plaintext}
	r.raw(saltSize, "random bytes")
	size := r.uint16("size") // in bytes for AES and HMAC, otherwise in bits
	if r.err != nil {
		return nil, r.err
	}
	switch h.Type {
	case TypeRSA:
		return decodeRSA(r, size, h.Algorithms)
	case TypeRSACRT:
		return decodeRSACRT(r, size, h.Algorithms)
	case TypeEC:
		return decodeEC(r, size, h.Algorithms, constantTime)
	case TypeAES:
		return decodeAES(r, size, h.Algorithms)
	case TypeHMAC:
		return decodeHMAC(r, size)
	case TypeMLDSA:
		return decodeMLDSA(r, size)
	}
	return decodeEd25519(r, size, h.Algorithms) // the only remaining type that checkSupported accepts
}

// withDerived calls f with the derived keys inside secret.Do, or returns ErrWiped. Each f creates its own
// ciphers, which takes less than a microsecond. A cached AES key schedule would stay on the heap, where
// it could not be wiped.
func (k *Keys) withDerived(f func(derived []byte) error) (err error) {
	k.derived.With(func(p []byte) {
		err = ErrWiped
		if len(p) > 0 {
			err = f(p)
		}
	})
	return err
}

// newCardCiphers returns the ciphers that encrypt and authenticate a SmartCard-HSM blob.
func newCardCiphers(derived []byte) (enc, mac cipher.Block, err error) {
	if enc, err = aes.NewCipher(derived[:macKeyOffset]); err != nil {
		return nil, nil, err
	}
	mac, err = aes.NewCipher(derived[macKeyOffset:tokenKeyOffset])
	return enc, mac, err
}

// newTokenCipher returns the cipher that wraps keys for PKCS#11 tokens.
func newTokenCipher(derived []byte) (cipher.Block, error) {
	return aes.NewCipher(derived[tokenKeyOffset:yubihsmKeyOffset])
}
