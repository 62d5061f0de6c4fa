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
	var newBlob []byte
	err := from.withDerived(func(oldKeys []byte) error {
		return to.withDerived(func(newKeys []byte) (err error) {
			if err := from.checkDecryptable(blob); err != nil {
				return err
			}
			newBlob = clone(blob)
			copy(newBlob, to.kcv[:])
			if IsTokenBlob(blob) {
				err = rewrapForToken(blob, newBlob, oldKeys, newKeys)
			} else {
				err = rewrapForCard(blob, newBlob, oldKeys, newKeys)
			}
			if err != nil {
				return err
			}
			return checkSameKey(from, blob, oldKeys, to, newBlob, newKeys)
		})
	})
	if err != nil {
		return nil, fmt.Errorf("keyblob: rewrap: %w", err)
	}
	return newBlob, nil
}

// rewrapForCard replaces the ciphertext and the MAC in next.
func rewrapForCard(blob, newBlob, oldKeys, newKeys []byte) error {
	_, plaintext, err := decryptCardBlob(blob, oldKeys)
	if err != nil {
		return err
	}
	defer secret.Wipe(plaintext)
	enc, mac, err := newCardCiphers(newKeys)
	if err != nil {
		return err
	}
	end := len(newBlob) - macSize
	cipher.NewCBCEncrypter(enc, make([]byte, aes.BlockSize)).CryptBlocks(newBlob[end-len(plaintext):end], plaintext)
	tag := CMAC(mac, newBlob[:end])
	copy(newBlob[end:], tag[:])
	return nil
}

// rewrapForToken replaces the wrapped key in next.
func rewrapForToken(blob, newBlob, oldKeys, newKeys []byte) error {
	_, plaintext, err := decryptTokenBlob(blob, oldKeys)
	if err != nil {
		return err
	}
	defer secret.Wipe(plaintext)
	block, err := aes.NewCipher(newKeys[tokenKeyOffset:yubihsmKeyOffset])
	if err != nil {
		return err
	}
	wrapped, err := WrapKey(block, plaintext)
	copy(newBlob[len(newBlob)-len(wrapped):], wrapped)
	return err
}

var errKeyMismatch = errors.New("the new blob does not give the same key: this is a fault of the program or the machine")

// checkSameKey unwraps two blobs and compares the results.
func checkSameKey(from *Keys, blob, oldKeys []byte, to *Keys, newBlob, newKeys []byte) error {
	before, beforeErr := from.unwrap(blob, oldKeys, false)
	if beforeErr == nil {
		defer before.Wipe()
	}
	after, afterErr := to.unwrap(newBlob, newKeys, false)
	if afterErr == nil {
		defer after.Wipe()
	}
	if fmt.Sprint(beforeErr) != fmt.Sprint(afterErr) || afterErr == nil && !equalKeys(before, after) {
		return errKeyMismatch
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
