//go:build pkcs11

package pkcs11

import (
	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file has what is different for a token that its owner keeps (Options.Initialised).

// ownerHint says how to use a token that cannot be initialised here.
const ownerHint = "its owner initialises it with the vendor's tool, and adds initialised=yes to its URI: then its PIN and its other keys stay"

// allowsPublicData reports whether a data object can be created without a login. Then the record can
// be read without a login, too.
func (t *token) allowsPublicData() (allows bool) {
	if t.implementation == implNSS { // it has data objects for a session, but stores none
		return false
	}
	_ = t.with("open", false, func(s *session) error {
		object, err := s.module.CreateObject(s.handle, append(passing(recordTemplate()), attribute(pkcs11.CKA_PRIVATE, false)))
		if allows = err == nil; allows {
			_ = s.module.DestroyObject(s.handle, object) // otherwise it is deleted with the session
		}
		return nil
	})
	return allows
}

// ownedState returns the state of a token that its owner has initialised. It is hidden if only the
// token's user may see a record: Ready then makes the host log in, which shows the truth.
func (s *session) ownedState(r record) (state hsm.State, hidden bool, err error) {
	switch {
	case r.shares > 0:
		return r.state(), false, nil
	case !s.loggedIn && s.recordsArePublic:
		return hsm.Blank, false, nil
	case !s.loggedIn:
		return hsm.Ready, true, nil
	}
	known, err := s.list()
	if err == nil && len(known) == 0 {
		return hsm.Blank, false, nil
	}
	return hsm.NoBackup, false, err // somebody has deleted the record, but not the keys
}

// reset deletes what this package has put on the token, and writes a first record. The user is
// logged in, and is logged out at the end.
func (t *token) reset(label string, shares int) error {
	const op = "initialise"
	if !t.wraps() {
		return t.unable(op, "")
	}
	if !t.loggedIn {
		return t.fail(op, hsm.ErrNotLoggedIn, "")
	}
	err := t.with(op, false, func(s *session) error { return s.qualify(op) })
	if err == nil {
		err = t.with(op, true, func(s *session) error {
			if err := s.vendor.clear(s); err != nil {
				return partialError{err}
			}
			if err := s.keep(record{shares: shares, label: label}); err != nil {
				return partialError{err}
			}
			return nil
		})
	}
	t.invalidateKeys()
	return firstErr(err, t.logOut(op))
}

func (standardToken) clear(s *session) error {
	if err := s.destroy(pkcs11.CKO_SECRET_KEY, objectID(0, nil)); err != nil {
		return err
	}
	for _, class := range []uint{pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_SECRET_KEY, pkcs11.CKO_PUBLIC_KEY} {
		found, err := s.find(0, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true))
		if err != nil {
			return err
		}
		for _, object := range found {
			values, err := s.get(object, pkcs11.CKA_ID)
			if err != nil {
				return err
			}
			if slot, _, ours := parseObjectID(values[0]); !ours || slot == 0 {
				continue
			}
			if err := s.module.DestroyObject(s.handle, object); err != nil {
				return err
			}
		}
	}
	return nil
}
