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

// Keys has the wrapping keys of a DKEK, derived once. It is safe for concurrent use.
type Keys struct {
	kcv     [KCVSize]byte
	derived *secret.Bytes // K_enc (32) || K_mac (32) || K_token (32) || K_yubihsm (32)
}

// The offsets of the derived keys.
const (
	macKeyOffset     = sha256.Size
	tokenKeyOffset   = 2 * sha256.Size
	yubihsmKeyOffset = 3 * sha256.Size
	derivedSize      = 4 * sha256.Size
)

// NewKeys derives the wrapping keys of a DKEK of DKEKSize bytes. It does not keep the
// DKEK. The caller wipes both.
func NewKeys(dkek *secret.Bytes) (*Keys, error) {
	k := &Keys{derived: secret.New(derivedSize)}
	var err error
	dkek.With(func(p []byte) {
		if len(p) != DKEKSize {
			err = fmt.Errorf("keyblob: a DKEK has %d bytes, not %d", DKEKSize, len(p))
			return
		}
		k.derived.With(func(q []byte) {
			sum := sha256.Sum256(p)
			copy(k.kcv[:], sum[:])
			secret.Wipe(sum[:])
			deriveCardKey(q[:macKeyOffset], p, 1)
			deriveCardKey(q[macKeyOffset:tokenKeyOffset], p, 2)
			appendDerivedKey("keycustodian v1 pkcs11 wrapping key", q[:tokenKeyOffset], p)
			appendDerivedKey("keycustodian v1 yubihsm wrapping key", q[:yubihsmKeyOffset], p)
		})
	})
	if err != nil {
		k.Wipe()
		return nil, err
	}
	return k, nil
}

// deriveCardKey sets out to SHA-256(dkek || 00 00 00 n).
func deriveCardKey(out, dkek []byte, n byte) {
	var input [DKEKSize + 4]byte
	copy(input[:], dkek)
	input[len(input)-1] = n
	sum := sha256.Sum256(input[:])
	copy(out, sum[:])
	secret.Wipe(input[:])
	secret.Wipe(sum[:])
}

// appendDerivedKey appends HMAC-SHA-256(dkek, purpose) to out, which has room for it.
func appendDerivedKey(purpose string, out, dkek []byte) {
	key := hmac.New(sha256.New, dkek)
	key.Write([]byte(purpose))
	key.Sum(out)
}

// KCV returns the DKEK's key check value: the first 8 bytes of SHA-256(DKEK).
func (k *Keys) KCV() [KCVSize]byte { return k.kcv }

// Wipe erases the keys. Later calls of Wrap and Unwrap return [ErrWiped].
func (k *Keys) Wipe() { k.derived.Wipe() }

// Wrap returns the key's blob in the layout of the vendor's devices. Two blobs of one key
// differ. Wrap makes the same checks as Unwrap, so every wrapped key can be unwrapped.
// Errors: [ErrUnsupported], [ErrMalformed].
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

func (k *Keys) wrap(key PrivateKey, enc, mac cipher.Block) ([]byte, error) {
	algorithms := key.algorithms()
	if len(algorithms) > MaxAlgorithms {
		return nil, fmt.Errorf("%w: a list of %d algorithms, at most %d", ErrUnsupported, len(algorithms), MaxAlgorithms)
	}
	w := newWriter()
	w.raw(k.kcv[:])
	w.byte(byte(key.Type()))
	w.lengthPrefixed([]byte(key.Type().oid()))
	w.lengthPrefixed(algorithms)
	w.lengthPrefixed(nil) // access conditions
	w.lengthPrefixed(nil) // key identifier

	start := len(w.b)
	// The format's initialisation vector is zero. These random bytes replace it.
	rand.Read(w.extend(saltSize))
	if err := key.encode(w); err != nil {
		secret.Wipe(w.b)
		return nil, err
	}
	w.byte(0x80)
	w.extend((16 - (len(w.b)-start)%16) % 16)
	cipher.NewCBCEncrypter(enc, make([]byte, aes.BlockSize)).CryptBlocks(w.b[start:], w.b[start:])
	tag := CMAC(mac, w.b)
	w.raw(tag[:])
	return clone(w.b), nil
}

// Unwrap returns the key in a blob of a SmartCard-HSM or of a PKCS#11 token. It checks that
// the blob is undamaged and wrapped under this DKEK, and that the halves of the key belong
// together. The caller wipes the key. Errors: [ErrWrongDKEK] and [ErrDamaged], which for a
// SmartCard-HSM's blob come before anything is decrypted; [ErrUnsupported], [ErrMalformed].
func (k *Keys) Unwrap(blob []byte) (PrivateKey, error) { return k.unwrapBlob(blob, false) }

// UnwrapConstantTime is like Unwrap, but returns [ErrUnsupported] for a key on P-192, a Brainpool curve or secp256k1
// before it computes with that key. The time that Unwrap takes to check such a key depends on the private scalar, so
// use this method wherever clients can cause a blob to be unwrapped repeatedly.
func (k *Keys) UnwrapConstantTime(blob []byte) (PrivateKey, error) { return k.unwrapBlob(blob, true) }

func (k *Keys) unwrapBlob(blob []byte, constantTime bool) (PrivateKey, error) {
	var key PrivateKey
	err := k.withDerived(func(derived []byte) (err error) {
		key, err = k.unwrap(blob, derived, constantTime)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("keyblob: unwrap: %w", err)
	}
	return key, nil
}

func (k *Keys) unwrap(blob, derived []byte, constantTime bool) (PrivateKey, error) {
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

// checkDecryptable returns an error unless a blob says that it is under this DKEK, and is of a kind that a host can decrypt.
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

// decryptCardBlob checks the MAC of a SmartCard-HSM's blob, and returns its parts. The caller wipes the plaintext.
func decryptCardBlob(blob, derived []byte) (Header, []byte, error) {
	enc, mac, err := newCardCiphers(derived)
	if err != nil {
		return Header{}, nil, err
	}
	tag := CMAC(mac, blob[:len(blob)-macSize])
	if !equal(tag[:], blob[len(blob)-macSize:]) {
		return Header{}, nil, ErrDamaged
	}
	header, ciphertext, err := splitBlob(blob)
	if err != nil {
		return Header{}, nil, err
	}
	plaintext := make([]byte, len(ciphertext))
	cipher.NewCBCDecrypter(enc, make([]byte, aes.BlockSize)).CryptBlocks(plaintext, ciphertext)
	return header, plaintext, nil
}

// checkSupported refuses a blob that this package would read wrongly.
func (h Header) checkSupported() error {
	if h.Type.Family() == "" {
		return fmt.Errorf("%w: %s", ErrUnsupported, h.Type)
	}
	// Some devices encode the AES identifier wrongly.
	if h.Type != TypeAES && string(h.DefaultAlgorithm) != h.Type.oid() {
		return fmt.Errorf("%w: %s: default algorithm %x", ErrUnsupported, h.Type, h.DefaultAlgorithm)
	}
	// A condition that is not understood must not be lost.
	if len(h.AccessConditions) > 0 || len(h.KeyOID) > 0 {
		return fmt.Errorf("%w: %s: access conditions or a key identifier", ErrUnsupported, h.Type)
	}
	return nil
}

func decode(h Header, plaintext []byte, constantTime bool) (PrivateKey, error) {
	r := &reader{rest: plaintext}
	r.raw(saltSize, "random bytes")
	size := r.uint16("size")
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
	return decodeEd25519(r, size, h.Algorithms)
}

// withDerived calls f with the derived keys. f makes its ciphers from them each time, inside
// secret.Do, which costs less than a microsecond. A stored key schedule would stay on the
// heap, and nothing could wipe it.
func (k *Keys) withDerived(f func(derived []byte) error) (err error) {
	k.derived.With(func(p []byte) {
		if err = ErrWiped; len(p) > 0 {
			err = f(p)
		}
	})
	return err
}

// newCardCiphers returns the two ciphers of a SmartCard-HSM's blob.
func newCardCiphers(derived []byte) (enc, mac cipher.Block, err error) {
	if enc, err = aes.NewCipher(derived[:macKeyOffset]); err != nil {
		return nil, nil, err
	}
	mac, err = aes.NewCipher(derived[macKeyOffset:tokenKeyOffset])
	return enc, mac, err
}
