//go:build pkcs11

package pkcs11

import (
	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file supports owner-managed tokens (Options.Initialised). Their owner has initialised them with the
// vendor's tool and may store other keys in them, so the driver must not wipe them. The record is the
// object in which the driver stores its metadata on a token (see record.go). The host is the program that uses
// the driver.

// ownerHint is added to the error for a token that the driver cannot initialise.
const ownerHint = "initialise the token with the vendor's tool and add initialised=yes to its URI, " +
	"which preserves its PIN and its other keys"

// allowsPublicData reports whether a data object can be created without a login. Then the record can
// be read without a login, too.
func (t *token) allowsPublicData() (allows bool) {
	if t.implementation == implNSS { // NSS accepts data objects in a session, but does not persist them
		return false
	}
	_ = t.withSession("open", readOnly, func(s *session) error {
		object, err := s.module.CreateObject(s.handle,
			append(sessionTemplate(recordTemplate()), attribute(pkcs11.CKA_PRIVATE, false)))
		allows = err == nil
		if allows {
			_ = s.module.DestroyObject(s.handle, object) // if this fails, the object is deleted with the session
		}
		return nil
	})
	return allows
}

// ownerManagedState returns the state of an owner-managed token, given its record, which is zero if none was
// found. hidden reports that the state cannot be determined without a login. The state is then hsm.Ready,
// which prompts the host to log in and learn the real one.
func (s *session) ownerManagedState(r record) (state hsm.State, hidden bool, err error) {
	switch {
	case r.shares > 0: // a record was found
		return r.state(), false, nil
	case !s.loggedIn && s.recordsArePublic: // a record would be visible, so there is none
		return hsm.Blank, false, nil
	case !s.loggedIn: // a record may exist, but be hidden
		return hsm.Ready, true, nil
	}
	// The session is logged in, so there is certainly no record. list omits the owner's other keys, so the
	// token counts as blank if it has none of the driver's.
	known, err := s.list()
	if err == nil && len(known) == 0 {
		return hsm.Blank, false, nil
	}
	return hsm.NoBackup, false, err // the record was deleted, but keys remain
}

// reset initialises an owner-managed token. It tests that the token can hold a DKEK, deletes the keys that
// this package created, writes a new record, and logs out. The user must be logged in.
func (t *token) reset(label string, shares int) error {
	const op = "initialise"
	if !t.canWrap() {
		return t.cannotHoldDKEK(op, "")
	}
	if !t.loggedIn {
		return t.fail(op, hsm.ErrNotLoggedIn, "")
	}

	replaceErr := t.replaceContents(op, record{shares: shares, label: label})
	t.invalidateKeys()
	logoutErr := t.logOut(op)
	return firstErr(replaceErr, logoutErr)
}

// replaceContents deletes the driver's keys and writes r, provided that a trial with temporary keys succeeds.
// An error after the deletion has begun is marked with partialError, because the token may have changed.
func (t *token) replaceContents(op string, r record) error {
	if err := t.withSession(op, readOnly, func(s *session) error { return s.trialForInit(op) }); err != nil {
		return err
	}
	return t.withSession(op, mayModify, func(s *session) error {
		if err := s.vendor.clear(s); err != nil {
			return partialError{err}
		}
		if err := s.writeRecord(r); err != nil {
			return partialError{err}
		}
		return nil
	})
}

// clear deletes the wrapping key and then the host's keys. It leaves the record and other programs' objects alone.
// It implements the vendor interface for every token other than a YubiHSM.
func (standardToken) clear(s *session) error {
	if err := s.destroy(pkcs11.CKO_SECRET_KEY, objectID(wrappingKeySlot, nil)); err != nil {
		return err
	}
	for _, class := range []uint{pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_SECRET_KEY, pkcs11.CKO_PUBLIC_KEY} {
		found, err := s.find(noLimit, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true))
		if err != nil {
			return err
		}
		for _, object := range found {
			values, err := s.getAttributes(object, pkcs11.CKA_ID)
			if err != nil {
				return err
			}
			if slot, _, ours := parseObjectID(values[0]); !ours || slot == wrappingKeySlot {
				continue
			}
			if err := s.module.DestroyObject(s.handle, object); err != nil {
				return err
			}
		}
	}
	return nil
}
