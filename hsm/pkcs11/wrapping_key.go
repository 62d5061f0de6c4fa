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
	mechanism uint // 0 if the key has not been found
}

// checkKey is a fixed AES key that is not secret. The result of wrapping it identifies a wrapping key, and
// shows whether a mechanism implements RFC 5649 (AES key wrap with padding).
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

// findWrapMechanism returns the mechanism with which wrapping checkKey under key yields check, or 0 if there
// is none. A mechanism that the token refuses to use is skipped without an error.
func (s *session) findWrapMechanism(key pkcs11.ObjectHandle, check []byte) (uint, error) {
	fixed, err := s.createCheckKey()
	if err != nil {
		return 0, err
	}
	defer s.module.DestroyObject(s.handle, fixed)
	var unexpectedErr error
	for _, m := range s.supportedKeyWraps() {
		wrapped, err := s.module.WrapKey(s.handle, mechanism(m, nil), key, fixed)
		if err == nil && bytes.Equal(wrapped, check) {
			return m, nil
		}
		if err != nil && !isRefusal(err) {
			unexpectedErr = err
		}
	}
	return 0, unexpectedErr
}

// isRefusal reports whether err is one of the return codes in refusals. A wrapped code does not count.
func isRefusal(err error) bool {
	code, ok := err.(pkcs11.Error)
	return ok && refusals[code] != nil
}

// requireWrappingKey returns the wrapping key and the record. It fails unless the DKEK is complete and the
// key matches the record. The session caches the key.
func (s *session) requireWrappingKey(op string) (wrapping, record, error) {
	r, err := s.record()
	switch {
	case err != nil:
		return wrapping{}, r, err
	case !s.canWrap():
		return wrapping{}, r, s.cannotHoldDKEK(op, "")
	case r.shares == 0:
		return wrapping{}, r, s.fail(op, hsm.ErrNoBackup, "initialise it with keycustodian")
	case !r.complete:
		return wrapping{}, r, s.fail(op, hsm.ErrSharesMissing, "")
	case s.wrapping.mechanism != 0:
		return s.wrapping, r, nil
	}
	if s.wrapping, err = s.vendor.wrappingKey(s, r); err == nil && s.wrapping.mechanism == 0 {
		err = s.fail(op, hsm.ErrWrongState,
			"its wrapping key is missing or does not match its DKEK: initialise it again")
	}
	return s.wrapping, r, err
}

// wrappingKey finds the key under which wrapping checkKey yields r.check.
func (standardToken) wrappingKey(s *session, r record) (wrapping, error) {
	// Ignore keys that could have been planted without a PIN, which either of these attributes requires.
	protected := attribute(pkcs11.CKA_PRIVATE, true)
	if r.trusted {
		protected = attribute(pkcs11.CKA_TRUSTED, true)
	}
	found, err := s.find(0,
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_ID, objectID(0, nil)), protected)
	for _, key := range found {
		m, err := s.findWrapMechanism(key, r.check)
		if err != nil || m != 0 {
			return wrapping{key, m}, err
		}
	}
	return wrapping{}, err
}
