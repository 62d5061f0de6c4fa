package keyblob

import (
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// KCVOf returns the check value with which every kind of blob begins, or zero for too few bytes.
func KCVOf(blob []byte) (kcv [KCVSize]byte) {
	if len(blob) >= KCVSize {
		copy(kcv[:], blob)
	}
	return kcv
}

// Rewrap returns a blob of a SmartCard-HSM or of a PKCS#11 token under another DKEK. The plaintext and the clear
// fields stay as they are, so it also works for keys that Unwrap does not read. Nothing in it is random.
//
// As a check of this code, both blobs are unwrapped. They must give the same key, or be refused for the same reason.
// Errors: [ErrWrongDKEK], [ErrDamaged], [ErrMalformed], and [ErrUnsupported] for the blob of a YubiHSM.
func Rewrap(from, to *Keys, blob []byte) ([]byte, error) {
	if from.kcv == to.kcv {
		return nil, errors.New("keyblob: rewrap: both DKEKs are the same")
	}
	var next []byte
	err := from.with(func(old []byte) error {
		return to.with(func(fresh []byte) (err error) {
			if err := from.wraps(blob); err != nil {
				return err
			}
			next = clone(blob)
			copy(next, to.kcv[:])
			if IsTokenBlob(blob) {
				err = rewrapForToken(blob, next, old, fresh)
			} else {
				err = rewrapForCard(blob, next, old, fresh)
			}
			if err != nil {
				return err
			}
			return sameKey(from, blob, old, to, next, fresh)
		})
	})
	if err != nil {
		return nil, fmt.Errorf("keyblob: rewrap: %w", err)
	}
	return next, nil
}

// rewrapForCard replaces the ciphertext and the MAC in next.
func rewrapForCard(blob, next, old, fresh []byte) error {
	_, plaintext, err := decrypt(blob, old)
	if err != nil {
		return err
	}
	defer secret.Wipe(plaintext)
	enc, mac, err := ciphers(fresh)
	if err != nil {
		return err
	}
	end := len(next) - macSize
	cipher.NewCBCEncrypter(enc, make([]byte, aes.BlockSize)).CryptBlocks(next[end-len(plaintext):end], plaintext)
	tag := CMAC(mac, next[:end])
	copy(next[end:], tag[:])
	return nil
}

// rewrapForToken replaces the wrapped key in next.
func rewrapForToken(blob, next, old, fresh []byte) error {
	_, plaintext, err := decryptFromToken(blob, old)
	if err != nil {
		return err
	}
	defer secret.Wipe(plaintext)
	block, err := aes.NewCipher(fresh[tokenKeyAt:yubihsmKeyAt])
	if err != nil {
		return err
	}
	wrapped, err := WrapKey(block, plaintext)
	copy(next[len(next)-len(wrapped):], wrapped)
	return err
}

var errOtherKey = errors.New("the new blob does not give the same key: this is a fault of the program or the machine")

// sameKey unwraps two blobs and compares the results.
func sameKey(from *Keys, blob, old []byte, to *Keys, next, fresh []byte) error {
	before, refused := from.unwrap(blob, old, false)
	if refused == nil {
		defer before.Wipe()
	}
	after, err := to.unwrap(next, fresh, false)
	if err == nil {
		defer after.Wipe()
	}
	if fmt.Sprint(refused) != fmt.Sprint(err) || err == nil && !equalKeys(before, after) {
		return errOtherKey
	}
	return nil
}

// equalKeys compares two keys and their algorithm lists. It does not encode them, which would double the time of a rewrap.
func equalKeys(first, second PrivateKey) bool {
	if first.Type() != second.Type() || !equal(first.algorithms(), second.algorithms()) {
		return false
	}
	switch k := first.(type) {
	case RSA:
		return k.Key.Equal(second.(RSA).Key)
	case EC:
		return k.Key.Equal(second.(EC).Key)
	case Ed25519:
		return equal(k.Key, second.(Ed25519).Key)
	case MLDSA:
		return k.Parameters == second.(MLDSA).Parameters && equal(k.Seed, second.(MLDSA).Seed)
	case AES:
		return equal(k.Key, second.(AES).Key)
	case HMAC:
		return equal(k.Key, second.(HMAC).Key)
	}
	return false
}
