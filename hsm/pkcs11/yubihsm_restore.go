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

// restoreInPlace tests the blob b of a key that is already in the token as h. A host tests a backup by
// unwrapping it into a second slot, but a YubiHSM cannot hold two copies of a key. restoreInPlace therefore
// deletes the key and restores it from b. Afterwards both the original slot and k's slot refer to the key.
//
// The key may be the host's only copy, so it is first wrapped and saved in a data object. It is restored
// from that saved copy if b is bad, or at the next login if restoreInPlace is interrupted.
func (y *yubiHSM) restoreInPlace(s *session, op string, k *key, h keyHandle, fingerprint [sha256.Size]byte,
	under wrapping, b keyblob.YubiHSMBlob) error {
	saved, err := s.module.WrapKey(s.handle, mechanism(under.mechanism, nil), under.key, h.handle)
	if err != nil {
		return err
	}
	if err := s.putData(restoringLabel(k), append(fingerprint[:], saved...)); err != nil {
		return err
	}
	if err := s.putEntry(k); err != nil {
		return firstErr(s.deleteData(restoringLabel(k)), err)
	}
	if err := s.module.DestroyObject(s.handle, h.handle); err != nil {
		s.lost.Store(true) // force a new login, at which finishRestores checks whether the key still exists
		return partialError{err}
	}

	unwrapErr := s.unwrapAndVerify(op, k, under, b)
	if unwrapErr != nil {
		// Fall back to the saved copy.
		_, err := s.unwrapYubiHSMKey(under, saved)
		if err == errUnwrapRejected && h.key.fresh { // the key is lost, but no host relies on it yet
			s.invalidateKeys()
			if err := firstErr(s.deleteData(restoringLabel(k)), s.deleteData(slotLabel(k.object.Slot))); err != nil {
				return partialError{err}
			}
			return s.fail(op, hsm.ErrUnsupported,
				fmt.Sprintf("it does not restore a key of type %s that it has wrapped", k.object.Type))
		}
		if err != nil {
			s.lost.Store(true)
			return partialError{fmt.Errorf("%w, and the key that was there is not restored before the next login: %w",
				unwrapErr, err)}
		}
	}

	s.invalidateHandles(k)
	if err := s.deleteData(restoringLabel(k)); err != nil {
		s.lost.Store(true)
		return partialError{err}
	}
	if unwrapErr != nil {
		return s.rollBackEntry(k, unwrapErr)
	}
	y.markRestored(b)
	return nil
}

// invalidateHandles makes sessions look up a restored key again, because its handle has changed. Sessions
// compare key pointers, so replacing each cached key with a copy is enough. It also clears key.fresh.
func (s *session) invalidateHandles(k *key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, other := range s.known {
		if k.hasSameNumber(other) {
			clone := *other
			clone.fresh = false
			s.known[slot] = &clone
		}
	}
}

// markRestored records that a key was successfully restored from b. While that is cached, the blob is not
// tested again, because the test deletes a key that may be in use by then.
func (y *yubiHSM) markRestored(b keyblob.YubiHSMBlob) {
	y.mu.Lock()
	defer y.mu.Unlock()
	if len(y.proven) >= maxVerifiedBlobs {
		clear(y.proven)
	}
	y.proven[sha256.Sum256(b.Wrapped)] = true
}

func (y *yubiHSM) isRestored(b keyblob.YubiHSMBlob) bool {
	y.mu.Lock()
	defer y.mu.Unlock()
	return y.proven[sha256.Sum256(b.Wrapped)]
}

// restoringLabel returns the label of the data object in which restoreInPlace saves k. The object contains
// the key's fingerprint (32 bytes), followed by the wrapped key.
func restoringLabel(k *key) string { return fmt.Sprintf("%s%d %X", labelRestoring, k.class, k.id) }

func (y *yubiHSM) afterLogin(t *token) {
	_ = t.withSession("login", true, y.finishRestores) // after a failure, the next login retries
}

// finishRestores restores the keys that an interrupted restoreInPlace has left in data objects.
func (y *yubiHSM) finishRestores(s *session) error {
	r, err := s.record()
	if err != nil {
		return err
	}
	under, err := y.wrappingKey(s, r)
	if err != nil || under.mechanism == 0 {
		return err
	}

	pending, err := s.findByLabel(pkcs11.CKO_DATA,
		func(label string) bool { return strings.HasPrefix(label, labelRestoring) })
	for _, object := range pending {
		values, err := s.getAttributes(object.handle, pkcs11.CKA_VALUE)
		if err != nil {
			return err
		}
		k := &key{name: labelKey}
		_, err = fmt.Sscanf(object.label, labelRestoring+"%d %X", &k.class, &k.id)
		if err != nil || len(values[0]) < sha256.Size {
			continue // a malformed object must not prevent the other keys from being restored
		}
		err = s.restoreIfMissing(k, under, values[0][:sha256.Size], values[0][sha256.Size:])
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
	return err
}

// restoreIfMissing unwraps a saved key unless the token already holds it. A different key with the same
// object number is one that restoreInPlace rejected but failed to delete, and is replaced.
func (s *session) restoreIfMissing(k *key, under wrapping, fingerprint, wrapped []byte) error {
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
		if err != nil || bytes.Equal(actual[:], fingerprint) {
			return err
		}
		if err := s.module.DestroyObject(s.handle, found[0]); err != nil {
			return err
		}
	}
	_, err = s.unwrapYubiHSMKey(under, wrapped)
	return err
}
