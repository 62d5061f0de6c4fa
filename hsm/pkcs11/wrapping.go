//go:build pkcs11

package pkcs11

import (
	"bytes"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// wrapping is a session's handle on the key under which other keys leave the token.
type wrapping struct {
	key       pkcs11.ObjectHandle
	mechanism uint // 0: not looked for yet
}

// checkKey is wrapped to identify a wrapping key, and to test whether a mechanism is RFC 5649.
// It is not secret.
const checkKey = "keycustodian v1 pkcs11 check key"

// keyWrapMechanisms lists the mechanisms that may be RFC 5649. Vendors disagree about the numbers:
// SoftHSM has it under one that other tokens use for a padding of their own. So a mechanism is
// believed by its bytes only.
var keyWrapMechanisms = []uint{
	mechanismKeyWrapKWP,
	0x80000171, // CKM_AES_KWP of Thales Luna
	0x8000216F, // CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD of AWS CloudHSM
	pkcs11.CKM_AES_KEY_WRAP_PAD,
}

// supportedKeyWraps returns those of the mechanisms that the token has.
func (t *token) supportedKeyWraps() (mechanisms []uint) {
	for _, m := range keyWrapMechanisms {
		if t.hasMechanism(m) {
			mechanisms = append(mechanisms, m)
		}
	}
	return mechanisms
}

// createCheckKey creates checkKey as a session object.
func (s *session) createCheckKey(more ...*pkcs11.Attribute) (pkcs11.ObjectHandle, error) {
	return s.module.CreateObject(s.handle, append([]*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES),
		attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, s.loggedIn), attribute(pkcs11.CKA_SENSITIVE, false),
		attribute(pkcs11.CKA_EXTRACTABLE, true), attribute(pkcs11.CKA_VALUE, []byte(checkKey)),
	}, more...))
}

// findWrapMechanism returns the mechanism with which key wraps checkKey to the bytes in check, or 0.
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

func isRefusal(err error) bool {
	code, ok := err.(pkcs11.Error)
	return ok && refusals[code] != nil
}

// requireWrappingKey returns the wrapping key, after checking that it matches the record.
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
		err = s.fail(op, hsm.ErrWrongState, "its wrapping key is missing or does not match its DKEK: initialise it again")
	}
	return s.wrapping, r, err
}

// wrappingKey looks for the key that wraps checkKey as the record says.
func (standardToken) wrappingKey(s *session, r record) (wrapping, error) {
	// Neither of these attributes can be set without a PIN.
	protected := attribute(pkcs11.CKA_PRIVATE, true)
	if r.trusted {
		protected = attribute(pkcs11.CKA_TRUSTED, true)
	}
	found, err := s.find(0, attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_ID, objectID(0, nil)), protected)
	for _, key := range found {
		m, err := s.findWrapMechanism(key, r.check)
		if err != nil || m != 0 {
			return wrapping{key, m}, err
		}
	}
	return wrapping{}, err
}
