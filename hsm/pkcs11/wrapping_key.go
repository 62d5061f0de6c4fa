//go:build pkcs11

package pkcs11

import (
	"bytes"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// wrapping holds a session's handle for the wrapping key, and the mechanism to use with it. The wrapping
// key is derived from the DKEK, and encrypts the keys that the token exports.
type wrapping struct {
	key       pkcs11.ObjectHandle
	mechanism uint // noMechanism if the key has not been found
}

const noMechanism = 0

// checkKey is a fixed AES key that is not secret. The result of wrapping it identifies a wrapping key, and
// shows whether a mechanism implements RFC 5649 (AES key wrap with padding). The driver stores that result in
// the token, in the check field of a metadata record that describes the DKEK.
const checkKey = "keycustodian v1 pkcs11 check key"

// keyWrapMechanisms lists the mechanisms that may implement RFC 5649. Vendors disagree about the numbers:
// SoftHSM uses one that denotes a different padding in other tokens. findWrapMechanism therefore selects a
// mechanism by its output.
var keyWrapMechanisms = []uint{
	mechanismKeyWrapKWP,
	0x80000171, // CKM_AES_KWP of Thales Luna
	0x8000216F, // CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD of AWS CloudHSM
	pkcs11.CKM_AES_KEY_WRAP_PAD,
}

// supportedKeyWraps returns the keyWrapMechanisms that the token supports.
func (t *token) supportedKeyWraps() (mechanisms []uint) {
	for _, m := range keyWrapMechanisms {
		if t.hasMechanism(m) {
			mechanisms = append(mechanisms, m)
		}
	}
	return mechanisms
}

// createCheckKey creates checkKey as a session object, with the additional attributes in more.
func (s *session) createCheckKey(more ...*pkcs11.Attribute) (pkcs11.ObjectHandle, error) {
	return s.module.CreateObject(s.handle, append([]*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES),
		attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, s.loggedIn),
		attribute(pkcs11.CKA_SENSITIVE, false), attribute(pkcs11.CKA_EXTRACTABLE, true),
		attribute(pkcs11.CKA_VALUE, []byte(checkKey)),
	}, more...))
}

// findWrapMechanism wraps checkKey under key with each candidate mechanism, and returns the first whose output
// equals check. If none does, it returns noMechanism. A mechanism that the token refuses to use is skipped without
// an error.
func (s *session) findWrapMechanism(key pkcs11.ObjectHandle, check []byte) (uint, error) {
	checkHandle, err := s.createCheckKey()
	if err != nil {
		return noMechanism, err
	}
	defer s.module.DestroyObject(s.handle, checkHandle)
	var unexpectedErr error
	for _, m := range s.supportedKeyWraps() {
		wrapped, err := s.module.WrapKey(s.handle, mechanism(m, nil), key, checkHandle)
		if err == nil && bytes.Equal(wrapped, check) {
			return m, nil
		}
		if err != nil && !isRefusal(err) {
			unexpectedErr = err
		}
	}
	return noMechanism, unexpectedErr
}

// isRefusal reports whether err is a return code with which a working token declines an operation. An error
// that merely wraps such a code does not count.
func isRefusal(err error) bool {
	code, ok := err.(pkcs11.Error)
	return ok && refusals[code] != nil
}

// requireWrappingKey returns the wrapping key and the token's metadata record. It fails unless all shares of the
// DKEK have been imported and the key matches the record. The session caches the key.
func (s *session) requireWrappingKey(op string) (wrapping, record, error) {
	r, err := s.record()
	switch {
	case err != nil:
		return wrapping{}, r, err
	case !s.canWrap():
		return wrapping{}, r, s.cannotHoldDKEK(op, noWrapMechanism)
	case r.shares == 0: // the token has no record
		return wrapping{}, r, s.fail(op, hsm.ErrNoBackup, "initialise the token with keycustodian")
	case !r.complete:
		return wrapping{}, r, s.fail(op, hsm.ErrSharesMissing, "")
	case s.wrapping.mechanism != noMechanism: // already cached
		return s.wrapping, r, nil
	}
	s.wrapping, err = s.vendor.wrappingKey(s, r)
	if err == nil && s.wrapping.mechanism == noMechanism {
		err = s.fail(op, hsm.ErrWrongState,
			"the token's wrapping key is missing or does not match its DKEK: initialise the token again")
	}
	return s.wrapping, r, err
}

// wrappingKey finds the key under which wrapping checkKey yields r.check. If there is none, the result has
// noMechanism. It implements the vendor interface for tokens that wrap keys according to RFC 5649.
func (standardToken) wrappingKey(s *session, r record) (wrapping, error) {
	// Ignore keys that an attacker could have planted. Creating a key with CKA_PRIVATE requires the PIN, and
	// creating one with CKA_TRUSTED requires the SO-PIN. The record specifies which kind the driver created.
	protected := attribute(pkcs11.CKA_PRIVATE, true)
	if r.trusted {
		protected = attribute(pkcs11.CKA_TRUSTED, true)
	}
	found, findErr := s.find(noLimit, attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY),
		attribute(pkcs11.CKA_ID, objectID(wrappingKeySlot, nil)), protected)
	// find can return keys together with an error, if only finalising the search failed. findErr is therefore
	// reported only if none of the keys matches.
	for _, key := range found {
		m, err := s.findWrapMechanism(key, r.check)
		if err != nil || m != noMechanism {
			return wrapping{key, m}, err
		}
	}
	return wrapping{}, findErr
}
