package keyblob

import (
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// KCVOf returns the key check value at the start of a blob of any kind, or zero if blob is too short.
func KCVOf(blob []byte) (kcv [KCVSize]byte) {
	if len(blob) >= KCVSize {
		copy(kcv[:], blob)
	}
	return kcv
}

// Rewrap re-encrypts the blob of a SmartCard-HSM or a PKCS#11 token from one DKEK to a different one.
// It is deterministic. The plaintext and the unencrypted fields other than the KCV are unchanged, so
// Rewrap also works for keys that Unwrap does not support.
//
// As a self-check, Rewrap unwraps both blobs, which must yield the same key or the same error.
// Its errors include [ErrWrongDKEK], [ErrDamaged], [ErrMalformed] and, for a YubiHSM blob, [ErrUnsupported].
func Rewrap(from, to *Keys, blob []byte) ([]byte, error) {
	if from.kcv == to.kcv {
		return nil, errors.New("keyblob: rewrap: both DKEKs are the same")
	}
	var newBlob []byte
	// oldKeys and newKeys hold the raw wrapping keys derived from each DKEK, and are valid only in the callbacks.
	err := from.withDerived(func(oldKeys []byte) error {
		return to.withDerived(func(newKeys []byte) (err error) {
			if err := from.checkDecryptable(blob); err != nil {
				return err
			}
			newBlob = clone(blob)
			// The new blob has the same length and layout, so the copy is updated in place, starting with the KCV.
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

// rewrapForCard replaces the ciphertext and the MAC in newBlob, which is a copy of blob with the new KCV.
// oldKeys and newKeys are the derived keys of the two DKEKs.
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
	macStart := len(newBlob) - macSize
	zeroIV := make([]byte, aes.BlockSize)
	cipher.NewCBCEncrypter(enc, zeroIV).CryptBlocks(newBlob[macStart-len(plaintext):macStart], plaintext)
	tag := CMAC(mac, newBlob[:macStart])
	copy(newBlob[macStart:], tag[:])
	return nil
}

// rewrapForToken is like rewrapForCard, but replaces the wrapped key at the end of a token blob.
func rewrapForToken(blob, newBlob, oldKeys, newKeys []byte) error {
	_, plaintext, err := decryptTokenBlob(blob, oldKeys)
	if err != nil {
		return err
	}
	defer secret.Wipe(plaintext)
	block, err := newTokenCipher(newKeys)
	if err != nil {
		return err
	}
	wrapped, err := WrapKey(block, plaintext)
	copy(newBlob[len(newBlob)-len(wrapped):], wrapped) // wrapped is nil after an error
	return err
}

var errKeyMismatch = errors.New("the new blob does not give the same key: this is a fault of the program or the machine")

// checkSameKey returns errKeyMismatch unless both blobs unwrap to the same key or fail with the same error.
func checkSameKey(from *Keys, blob, oldKeys []byte, to *Keys, newBlob, newKeys []byte) error {
	before, beforeErr := from.unwrapWithDerived(blob, oldKeys, false /* constantTime */)
	if beforeErr == nil {
		defer before.Wipe()
	}
	after, afterErr := to.unwrapWithDerived(newBlob, newKeys, false /* constantTime */)
	if afterErr == nil {
		defer after.Wipe()
	}
	sameError := fmt.Sprint(beforeErr) == fmt.Sprint(afterErr) // also true if both are nil
	if !sameError || (afterErr == nil && !equalKeys(before, after)) {
		return errKeyMismatch
	}
	return nil
}

// equalKeys reports whether two keys and their algorithm lists are equal. Comparing their encodings
// instead would double the time of a rewrap.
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
