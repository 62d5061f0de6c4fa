//go:build pkcs11

package pkcs11

import (
	"context"
	"crypto/aes"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// This file implements the trial, a test with temporary keys of whether a token can hold a DKEK. Running it
// before an initialisation avoids wiping a token that would turn out to be unusable. The SO is the token's
// security officer.

// trialKey is the value of the wrapping key in a trial. It is not secret.
const trialKey = "keycustodian v1 pkcs11 trial key"

// trial tests that the token can import a wrapping key, and wrap and unwrap a key as RFC 5649 (AES key wrap
// with padding) specifies. It then tests the given key types. It creates only session objects.
func (standardToken) trial(s *session, op string, types []hsm.KeyType) error {
	key, err := s.createBestWrappingKey(op, []byte(trialKey),
		attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, s.loggedIn))
	if isRefusal(err) {
		return s.cannotHoldDKEK(op, fmt.Sprintf("it takes no wrapping key from its host: %v%s", err, s.importHint()))
	}
	if err != nil {
		return err
	}
	defer s.module.DestroyObject(s.handle, key)

	// Find a mechanism whose output matches this program's implementation of RFC 5649.
	block, err := aes.NewCipher([]byte(trialKey))
	if err != nil {
		return err
	}
	check, err := keyblob.WrapKey(block, []byte(checkKey))
	if err != nil {
		return err
	}
	m, err := s.findWrapMechanism(key, check)
	switch {
	case isRefusal(err):
		return s.cannotHoldDKEK(op, fmt.Sprintf("it takes no key from its host: %v", err))
	case err != nil:
		return err
	case m == 0:
		return s.cannotHoldDKEK(op, "none of its mechanisms wraps keys according to RFC 5649")
	}

	restored, err := s.unwrapObject(wrapping{key, m}, check, []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES),
		attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, s.loggedIn),
		attribute(pkcs11.CKA_SENSITIVE, true), attribute(pkcs11.CKA_EXTRACTABLE, true),
	})
	if isRefusal(err) {
		return s.cannotHoldDKEK(op, fmt.Sprintf("it unwraps no keys: %v", err))
	}
	if err != nil {
		return err
	}
	_ = s.module.DestroyObject(s.handle, restored) // if this fails, the key is deleted with the session
	return s.tryTypes(op, types, func(t hsm.KeyType) (flaws, error) { return s.tryType(wrapping{key, m}, t) })
}

// trialForInit runs the trial for an initialisation. It tolerates a key family that fails, because the host
// may not need that family. It skips the key types if the token already has a record, so that a cluster
// can provision its existing tokens again.
func (s *session) trialForInit(op string) error {
	r, err := s.record()
	if err != nil {
		return err
	}
	if r.shares > 0 {
		return s.vendor.trial(s, op, nil)
	}
	err = s.vendor.trial(s, op, s.trialTypes())
	if errors.Is(err, hsm.ErrUnsupported) && !errors.Is(err, hsm.ErrWrapsNothing) {
		return nil
	}
	return err
}

// tryDKEK runs the trial without initialising the token. If the user is not logged in, a failed trial is
// inconclusive and is reported as hsm.ErrNotLoggedIn.
func (t *token) tryDKEK() error {
	const op = "try"
	if !t.canWrap() {
		return t.cannotHoldDKEK(op, "")
	}
	if t.loggedIn {
		return t.withSession(op, false, func(s *session) error { return s.vendor.trial(s, op, s.trialTypes()) })
	}

	var trialErr error
	err := t.withSession(op, false,
		func(s *session) error { trialErr = s.vendor.trial(s, op, s.trialTypes()); return nil })
	if err == nil && trialErr != nil {
		return t.fail(op, hsm.ErrNotLoggedIn, "only its user can find out whether it can hold a DKEK")
	}
	return err
}

// TryDKEK implements [hsm.Trier]. It tests with temporary keys whether the token can hold a DKEK, and leaves
// existing keys untouched. The error matches [hsm.ErrWrapsNothing] if the token cannot, and
// [hsm.ErrNotLoggedIn] if the test is inconclusive without a login.
func (d *Device) TryDKEK(ctx context.Context) error {
	_, err := d.call(ctx, "try", request{kind: reqTrial})
	return err
}

// importHint returns advice on enabling key import in an nShield, which forbids it by default. For other
// tokens it returns "".
func (t *token) importHint() string {
	if !strings.Contains(filepath.Base(t.options.Module), "cknfast") {
		return ""
	}
	return " (an nShield allows it if the variable CKNFAST_OVERRIDE_SECURITY_ASSURANCES contains import)"
}

// cannotHoldDKEK returns an hsm.ErrWrapsNothing error with the reason why. An empty reason means that the
// token has no wrapping mechanism.
func (t *token) cannotHoldDKEK(op, why string) error {
	// For a token without AES, the error's default advice about smart cards is more useful.
	if why == "" && t.hasMechanism(pkcs11.CKM_AES_KEY_GEN) {
		why = "it wraps no keys according to RFC 5649: its module lacks the mechanism CKM_AES_KEY_WRAP_KWP"
	}
	return t.fail(op, hsm.ErrWrapsNothing, why)
}

// trialBeforeWipe runs the trial as the user if the user is logged in, and otherwise as the SO, whose PIN is
// so. It returns nil if the wipe may proceed. A token that was never initialised cannot be tested, and passes.
func (t *token) trialBeforeWipe(op string, so []byte) error {
	info, err := t.tokenInfo()
	if err != nil || info.Flags&pkcs11.CKF_TOKEN_INITIALIZED == 0 {
		return err
	}
	if t.loggedIn {
		return t.withSession(op, false, func(s *session) error { return s.trialForInit(op) })
	}

	var trialErr error
	err = t.asSO(op, so, func(pkcs11.SessionHandle) error {
		return t.withSession(op, false, func(s *session) error { trialErr = s.trialForInit(op); return nil })
	})
	if errors.Is(err, hsm.ErrUnsupported) {
		return t.fail(op, hsm.ErrUnsupported, "it has no SO for programs: "+ownerHint)
	}
	if err != nil {
		return err
	}
	if trialErr == nil || info.Flags&pkcs11.CKF_USER_PIN_INITIALIZED == 0 {
		return nil // the trial passed, or the token has no user and hence no keys to lose
	}
	if r, err := t.readRecord(op); err != nil || (r.shares > 0 && !r.complete) {
		return err // after an interrupted initialisation there are no keys to lose either
	}
	// The failure is inconclusive, because many tokens do not let the SO use keys.
	return t.fail(op, hsm.ErrNotLoggedIn, fmt.Sprintf("only its user can find out whether the token can hold a DKEK, "+
		"so nothing was deleted: log in first (the SO's trial: %v)", trialErr))
}

// readRecord calls session.record with a session from the pool.
func (t *token) readRecord(op string) (r record, err error) {
	err = t.withSession(op, false, func(s *session) error {
		r, err = s.record()
		return err
	})
	return r, err
}
