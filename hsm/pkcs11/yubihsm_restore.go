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

// restoreInPlace replaces a key in the token by what a blob gives. A YubiHSM cannot hold a second copy with
// which a host could test the backup. So the key itself is deleted and restored, and two slots have it.
//
// Meanwhile, a data object has the key, as the token has just wrapped it. If restoreInPlace is interrupted, the
// next login restores the key from there.
func (y *yubiHSM) restoreInPlace(s *session, op string, k *key, h keyHandle, fingerprint [sha256.Size]byte, under wrapping, b keyblob.YubiHSMBlob) error {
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
		s.lost.Store(true) // the login that follows finds out what is there
		return partialError{err}
	}
	unwrapErr := s.unwrapAndVerify(op, k, under, b)
	if unwrapErr != nil {
		_, err := s.unwrapYubiHSMKey(under, saved)
		if err == errUnwrapRejected && h.key.fresh { // no host relies on it yet
			s.invalidateKeys()
			if err := firstErr(s.deleteData(restoringLabel(k)), s.deleteData(slotLabel(k.object.Slot))); err != nil {
				return partialError{err}
			}
			return s.fail(op, hsm.ErrUnsupported, fmt.Sprintf("it does not restore a key of type %s that it has wrapped", k.object.Type))
		}
		if err != nil {
			s.lost.Store(true)
			return partialError{fmt.Errorf("%w, and the key that was there is not restored before the next login: %w", unwrapErr, err)}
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

// invalidateHandles makes sessions search for a key again, which has another handle now.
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

// markRestored notes that a key came back from a blob. The same blob is not proven again, since the key may
// be in use by then.
func (y *yubiHSM) markRestored(b keyblob.YubiHSMBlob) {
	y.mu.Lock()
	defer y.mu.Unlock()
	if len(y.proven) >= maxProven {
		clear(y.proven)
	}
	y.proven[sha256.Sum256(b.Wrapped)] = true
}

func (y *yubiHSM) isRestored(b keyblob.YubiHSMBlob) bool {
	y.mu.Lock()
	defer y.mu.Unlock()
	return y.proven[sha256.Sum256(b.Wrapped)]
}

// restoringLabel names the data object that has a key while restoreInPlace replaces it. Its content is the
// fingerprint (32) and the wrapped key.
func restoringLabel(k *key) string { return fmt.Sprintf("%s%d %X", labelRestoring, k.class, k.id) }

func (y *yubiHSM) afterLogin(t *token) {
	_ = t.withSession("login", true, y.finishRestores) // what is still missing is tried at the next login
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
	pending, err := s.findByLabel(pkcs11.CKO_DATA, func(label string) bool { return strings.HasPrefix(label, labelRestoring) })
	for _, object := range pending {
		values, err := s.getAttributes(object.handle, pkcs11.CKA_VALUE)
		if err != nil {
			return err
		}
		k := &key{name: labelKey}
		if n, err := fmt.Sscanf(object.label, labelRestoring+"%d %X", &k.class, &k.id); n != 2 || len(values[0]) < sha256.Size {
			return err
		}
		err = s.restoreIfMissing(k, under, values[0][:sha256.Size], values[0][sha256.Size:])
		if err == errUnwrapRejected {
			continue // the data object keeps it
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

// restoreIfMissing brings a key back unless it is there. Another key under its number is one that restoreInPlace could
// not delete.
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
		if actual, err := s.fingerprint(keyHandle{existing, found[0]}); err != nil || bytes.Equal(actual[:], fingerprint) {
			return err
		}
		if err := s.module.DestroyObject(s.handle, found[0]); err != nil {
			return err
		}
	}
	_, err = s.unwrapYubiHSMKey(under, wrapped)
	return err
}
