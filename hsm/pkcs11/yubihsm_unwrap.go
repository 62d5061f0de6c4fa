//go:build pkcs11

package pkcs11

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// This file imports wrapped keys (blobs) into a YubiHSM, which is the token in PKCS #11 terms.
//
// Callers identify a key by an hsm.Slot, but the device identifies it by a 16-bit object number. That number is
// part of the wrapped key and cannot change, so it may already be in use. For each occupied slot, the driver stores
// an entry: a data object that maps the slot to an object number. An entry whose key does not exist is stale.
//
// A partialError marks a failure after which the token may have changed. The parameter op names the operation
// in error messages.

// parseBlob returns a blob whose key is restored under its original object number. A successful load shows that the
// blob can be unwrapped, even if the token already holds the key (see loadIntoSlot).
func (y *yubiHSM) parseBlob(s *session, op string, blob []byte) (parsedBlob, error) {
	b, err := keyblob.ParseYubiHSMBlob(blob)
	_, cardErr := keyblob.ParseHeader(blob) // nil for the blob of a SmartCard-HSM
	switch {
	case !keyblob.IsYubiHSMBlob(blob) && (cardErr == nil || keyblob.IsTokenBlob(blob)):
		// The blob comes from a SmartCard-HSM or from another kind of PKCS #11 token.
		return parsedBlob{}, s.fail(op, hsm.ErrUnsupported,
			"another device's blob: a YubiHSM reads only what a YubiHSM has wrapped")
	case err != nil:
		return parsedBlob{}, s.fail(op, hsm.ErrBadBlob, err.Error())
	}
	keyType := typeOf(b.Public)
	if b.Type == keyblob.TypeAES {
		keyType = typeBySize(hsm.FamilyAES, 8*b.Size)
	}
	load := func(slot hsm.Slot, a hsm.Attributes, wrapKey wrapping, _ record) (*key, error) {
		if err := y.deleteStaleEntries(s); err != nil {
			return nil, err
		}
		k := yubihsmKey(slot, keyType, binary.BigEndian.AppendUint16(nil, b.Number), a)
		k.object.Public = b.Public
		if err := y.loadIntoSlot(s, op, k, wrapKey, b); err != nil {
			return nil, err
		}
		return k, nil
	}
	return parsedBlob{kcv: b.KCV, keyType: keyType, load: load}, nil
}

// loadIntoSlot makes the key in b available in k's slot. There are three cases:
//
//   - No slot has a key with the same object number. The key is unwrapped.
//   - Another slot has a different key with that number. The error is an hsm.ClashError.
//   - Another slot has the same key, which both slots will share. To test that b can be unwrapped, restoreInPlace
//     saves a wrapped copy of the key, deletes the key and unwraps b. The test is skipped if b is known to have
//     been unwrapped before.
func (y *yubiHSM) loadIntoSlot(s *session, op string, k *key, wrapKey wrapping, b keyblob.YubiHSMBlob) error {
	existing := s.slotsOf(k)
	if len(existing) == 0 {
		if err := s.putEntry(k); err != nil {
			return err
		}
		if err := s.unwrapAndVerify(op, k, wrapKey, b); err != nil {
			return s.rollBackEntry(k, err)
		}
		y.markRestored(b)
		return nil
	}

	h, err := s.findKey(op, existing[0])
	if err != nil {
		return err
	}
	// Record in k.flaws any protective attributes, such as CKA_SENSITIVE, that the existing key is missing. The last
	// two arguments mean that there is no public key object to inspect, and that CKA_WRAP_WITH_TRUSTED is not expected.
	if err := s.inspectKey(keyHandle{k, h.handle}, noPublicKey, wrapWithAnyKey); err != nil {
		return err
	}
	fingerprint, err := s.fingerprint(h)
	switch {
	case err != nil:
		return err
	case fingerprint != fingerprintOf(k.object.Type, b.Public, b.Check):
		return s.fail(op, &hsm.ClashError{Slot: existing[0]}, "")
	case y.isRestored(b):
		return s.putEntry(k)
	}
	return y.restoreInPlace(s, op, k, h, fingerprint, wrapKey, b)
}

// rollBackEntry deletes the entry of a key that could not be unwrapped, and returns cause. It keeps the entry
// after a partialError, since the key may then exist. If the deletion fails, a stale entry remains.
func (s *session) rollBackEntry(k *key, cause error) error {
	if errors.As(cause, new(partialError)) {
		return cause
	}
	if err := s.deleteData(slotLabel(k.object.Slot)); err != nil {
		s.invalidateKeys()
	}
	return cause
}

var errUnwrapRejected = errors.New("the token does not accept the wrapped key")

// unwrapYubiHSMKey calls C_UnwrapKey. It returns errUnwrapRejected if the device does not accept the wrapped key.
func (s *session) unwrapYubiHSMKey(wrapKey wrapping, wrapped []byte) (pkcs11.ObjectHandle, error) {
	handle, err := s.module.UnwrapKey(s.handle, mechanism(wrapKey.mechanism, nil), wrapKey.key, wrapped, nil)
	if s.isRejectedInput(err) {
		return 0, errUnwrapRejected
	}
	return handle, err
}

// unwrapAndVerify unwraps a key, verifies that it is the one that b describes, and records in k any protective
// attributes that it is missing. After an error other than a partialError, the key is not in the token.
func (s *session) unwrapAndVerify(op string, k *key, wrapKey wrapping, b keyblob.YubiHSMBlob) error {
	handle, err := s.unwrapYubiHSMKey(wrapKey, b.Wrapped)
	switch {
	case isCode(err, pkcs11.CKR_ATTRIBUTE_VALUE_INVALID):
		const text = "another program's object already uses this key's object ID, %d (hexadecimal %04X): " +
			"delete that object with the vendor's tool"
		return s.fail(op, hsm.ErrWrongState, fmt.Sprintf(text, b.Number, b.Number))
	case err == errUnwrapRejected:
		return s.fail(op, hsm.ErrBadBlob, err.Error())
	case isCode(err, pkcs11.CKR_DEVICE_ERROR):
		return partialError{err}
	case err != nil:
		return err
	}

	if err := s.verifyYubiHSMKey(keyHandle{k, handle}, b); err != nil {
		return s.discardUnverifiedKey(op, handle, err)
	}
	if err := s.inspectKey(keyHandle{k, handle}, noPublicKey, wrapWithAnyKey); err != nil {
		return s.discardUnverifiedKey(op, handle, err)
	}
	return nil
}

// discardUnverifiedKey deletes an unwrapped key whose verification failed with cause, and returns the error to
// report. The blob is at fault if the key does not match it, or if the token refused to use the key.
func (s *session) discardUnverifiedKey(op string, handle pkcs11.ObjectHandle, cause error) error {
	if err := s.module.DestroyObject(s.handle, handle); err != nil {
		return partialError{err}
	}
	if cause == errKeyMismatch || refusals[codeOf(cause)] != nil {
		return s.fail(op, hsm.ErrBadBlob, cause.Error())
	}
	return cause
}

// verifyYubiHSMKey checks that an unwrapped key has the object number of its blob, and is the key that the
// blob describes.
func (s *session) verifyYubiHSMKey(h keyHandle, b keyblob.YubiHSMBlob) error {
	values, idErr := s.getAttributes(h.handle, pkcs11.CKA_ID)
	if idErr == nil && !bytes.Equal(values[0], h.key.id) {
		idErr = errKeyMismatch
	}
	if b.Type != keyblob.TypeAES {
		pairErr := s.verifyKeyPair(h)
		return firstErr(idErr, pairErr)
	}
	if idErr != nil {
		return idErr
	}
	// An AES key is identified by its check value, the CMAC of a fixed message.
	check, err := s.checkValue(h)
	if err == nil && check != b.Check {
		return errKeyMismatch
	}
	return err
}

// fingerprintOf returns a hash of a key's type and its public key or, for an AES key, its check value.
func fingerprintOf(keyType hsm.KeyType, public crypto.PublicKey, check [keyblob.CheckSize]byte) [sha256.Size]byte {
	der, _ := keytype.MarshalPublic(public) // fails only without a public key
	return sha256.Sum256(slices.Concat([]byte(keyType), check[:], der))
}

// fingerprint computes fingerprintOf for a key in the token.
func (s *session) fingerprint(h keyHandle) ([sha256.Size]byte, error) {
	var check [keyblob.CheckSize]byte
	var err error
	if h.key.object.Type.Symmetric() {
		check, err = s.checkValue(h)
	}
	return fingerprintOf(h.key.object.Type, h.key.object.Public, check), err
}
