//go:build pkcs11

package pkcs11

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// A node tests a key's backup by unwrapping it into a second slot. A YubiHSM cannot hold two copies of a key,
// because it always unwraps a key under its original object number. This file therefore tests the backup by
// deleting the key and restoring it, and recovers if that is interrupted.
//
// The file uses these terms:
//
//   - A slot's entry is the PKCS #11 data object that maps the slot to a key.
//   - A fingerprint is a hash that identifies a key.
//   - A key is fresh from its generation until it is first restored. No node relies on a fresh key yet.
//   - A partialError reports a failure after which the token may have changed.
//   - s.lost is a flag of the session's token. Setting it forces a new login, at which finishRestores runs.

// restoreInPlace deletes the key existing, whose fingerprint is given, and restores it from blob. target describes
// the same key in the second slot. Afterwards both slots refer to the key.
//
// The key may be the only copy, so it is first wrapped and saved in a data object. It is restored from that
// saved copy if blob is bad, or at the next login if restoreInPlace is interrupted.
func (y *yubiHSM) restoreInPlace(s *session, op string, target *key, existing keyHandle, fingerprint [sha256.Size]byte,
	wrapKey wrapping, blob keyblob.YubiHSMBlob) error {
	saved, err := s.module.WrapKey(s.handle, mechanism(wrapKey.mechanism, nil), wrapKey.key, existing.handle)
	if err != nil {
		return err
	}
	savedLabel := restoringLabel(target)
	if err := s.putData(savedLabel, append(fingerprint[:], saved...)); err != nil {
		return err
	}
	if err := s.putEntry(target); err != nil {
		cleanupErr := s.deleteData(savedLabel)
		return firstErr(cleanupErr, err)
	}
	if err := s.module.DestroyObject(s.handle, existing.handle); err != nil {
		s.lost.Store(true) // finishRestores will check whether the key still exists
		return partialError{err}
	}

	blobErr := s.unwrapAndVerify(op, target, wrapKey, blob)
	if blobErr != nil {
		// Fall back to the saved copy.
		_, err := s.unwrapYubiHSMKey(wrapKey, saved)
		if err == errUnwrapRejected && existing.key.fresh {
			return s.abandonFreshKey(op, target)
		}
		if err != nil {
			s.lost.Store(true)
			return partialError{fmt.Errorf("%w, and the key that was there is not restored before the next login: %w",
				blobErr, err)}
		}
	}

	// The key is in the token again, from either source, so the saved copy is no longer needed.
	s.invalidateHandles(target)
	if err := s.deleteData(savedLabel); err != nil {
		s.lost.Store(true)
		return partialError{err}
	}
	if blobErr != nil {
		// The backup failed the test, so remove the second slot's entry and report blobErr.
		return s.rollBackEntry(target, blobErr)
	}
	y.markRestored(blob)
	return nil
}

// abandonFreshKey deletes the saved copy and the entry of a fresh key that the token cannot restore, and returns
// the error to report.
func (s *session) abandonFreshKey(op string, k *key) error {
	s.invalidateKeys()
	savedErr := s.deleteData(restoringLabel(k))
	entryErr := s.deleteData(slotLabel(k.object.Slot))
	if err := firstErr(savedErr, entryErr); err != nil {
		return partialError{err}
	}
	return s.fail(op, hsm.ErrUnsupported,
		fmt.Sprintf("it does not restore a key of type %s that it has wrapped", k.object.Type))
}

// invalidateHandles makes sessions look up a restored key again, because its handle has changed. Sessions
// compare key pointers, so replacing each cached key with a copy is enough. It also clears key.fresh.
func (s *session) invalidateHandles(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, other := range s.cachedKeys {
		if k.hasSameNumber(other) {
			clone := *other
			clone.fresh = false
			s.cachedKeys[slot] = &clone
		}
	}
}

// markRestored records that a key was successfully restored from b. While that is cached, the blob is not
// tested again, because the test deletes a key that may be in use by then.
func (y *yubiHSM) markRestored(b keyblob.YubiHSMBlob) {
	y.mu.Lock()
	defer y.mu.Unlock()
	if len(y.restoredBlobs) >= maxVerifiedBlobs {
		clear(y.restoredBlobs)
	}
	y.restoredBlobs[sha256.Sum256(b.Wrapped)] = true
}

func (y *yubiHSM) isRestored(b keyblob.YubiHSMBlob) bool {
	y.mu.Lock()
	defer y.mu.Unlock()
	return y.restoredBlobs[sha256.Sum256(b.Wrapped)]
}

// restoringLabel returns the label of the data object in which restoreInPlace saves k. The object contains
// the key's fingerprint (32 bytes), followed by the wrapped key.
func restoringLabel(k *key) string { return fmt.Sprintf("%s%d %X", labelRestoring, k.class, k.id) }

func (y *yubiHSM) afterLogin(t *token) {
	_ = t.withSession("login", mayModify, y.finishRestores) // after a failure, the next login retries
}

// finishRestores restores the keys that an interrupted restoreInPlace has left in data objects.
func (y *yubiHSM) finishRestores(s *session) error {
	r, err := s.record() // the driver's metadata in the token
	if err != nil {
		return err
	}
	wrapKey, err := y.wrappingKey(s, r)
	if err != nil || wrapKey.mechanism == noMechanism {
		return err // without a wrapping key, nothing can be restored
	}

	pending, findErr := s.findByLabel(pkcs11.CKO_DATA,
		func(label string) bool { return strings.HasPrefix(label, labelRestoring) })
	for _, object := range pending {
		values, err := s.getAttributes(object.handle, pkcs11.CKA_VALUE)
		if err != nil {
			return err
		}
		// Rebuild the attributes by which the key is found. restoringLabel has encoded its class and ID.
		k := &key{name: labelKey}
		_, err = fmt.Sscanf(object.label, labelRestoring+"%d %X", &k.class, &k.id)
		if err != nil || len(values[0]) < sha256.Size {
			continue // a malformed object must not prevent the other keys from being restored
		}
		fingerprint, wrapped := values[0][:sha256.Size], values[0][sha256.Size:]
		err = s.restoreIfMissing(k, wrapKey, fingerprint, wrapped)
		if err == errUnwrapRejected {
			continue // keep the data object, which may be the only copy of the key
		}
		if err != nil {
			return err
		}
		if err := s.module.DestroyObject(s.handle, object.handle); err != nil {
			return err
		}
	}
	return findErr
}

// restoreIfMissing unwraps a saved key unless the token already holds it. A different key with the same
// object number is one that restoreInPlace rejected but failed to delete, and is replaced.
func (s *session) restoreIfMissing(k *key, wrapKey wrapping, fingerprint, wrapped []byte) error {
	found, err := s.find(1, k.searchTemplate()...)
	if err != nil {
		return err
	}
	if len(found) == 1 {
		publics, err := s.publicObjects()
		if err != nil {
			return err
		}
		existing, err := s.describeKey(k.class, found[0], publics)
		if err != nil {
			return err
		}
		actual, err := s.fingerprint(keyHandle{existing, found[0]})
		if err != nil {
			return err
		}
		if bytes.Equal(actual[:], fingerprint) {
			return nil
		}
		if err := s.module.DestroyObject(s.handle, found[0]); err != nil {
			return err
		}
	}
	_, err = s.unwrapYubiHSMKey(wrapKey, wrapped)
	return err
}
