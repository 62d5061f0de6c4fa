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
// before an initialisation avoids wiping a token that would turn out to be unusable.
//
// A token holds a DKEK in the form of a wrapping key and a metadata record. Initialisation creates the record and
// stores the number of DKEK shares in it, so record.shares is 0 only if there is no record. Importing the last share
// marks the record as complete.
//
// A refusal is a return code with which a working token declines an operation. The SO is the token's security officer.
// A session's vendor implements the steps that differ between kinds of token, and standardToken is the default.

// trialKey is the value of the wrapping key in a trial. It is not secret.
const trialKey = "keycustodian v1 pkcs11 trial key"

// trial tests whether the token can hold a DKEK, and then tests the given key types (see tryTypes).
func (s *session) trial(op string, types []hsm.KeyType) error {
	return s.vendor.withTrialKey(s, op, func(wrapKey wrapping) error { return s.tryTypes(op, wrapKey, types) })
}

// withTrialKey tests that the token can import a wrapping key, and wrap and unwrap a key as RFC 5649 (AES key wrap
// with padding) specifies. It creates only session objects.
func (standardToken) withTrialKey(s *session, op string, do func(wrapping) error) error {
	key, err := s.createBestWrappingKey(op, []byte(trialKey),
		attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, s.loggedIn))
	if isRefusal(err) {
		return s.cannotHoldDKEK(op, fmt.Sprintf(
			"the token refused to import a wrapping key: %v%s", err, s.importHint()))
	}
	if err != nil {
		return err
	}
	defer s.module.DestroyObject(s.handle, key)

	// Find a mechanism that wraps checkKey, a constant, exactly as this program's implementation of RFC 5649 does.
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
		return s.cannotHoldDKEK(op, fmt.Sprintf("the token refused to import a test key: %v", err))
	case err != nil:
		return err
	case m == noMechanism:
		return s.cannotHoldDKEK(op, "none of the token's mechanisms wraps keys according to RFC 5649")
	}

	wrapKey := wrapping{key: key, mechanism: m}
	restored, err := s.unwrapObject(wrapKey, check, []*pkcs11.Attribute{
		attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY), attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_AES),
		attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, s.loggedIn),
		attribute(pkcs11.CKA_SENSITIVE, true), attribute(pkcs11.CKA_EXTRACTABLE, true),
	})
	if isRefusal(err) {
		return s.cannotHoldDKEK(op, fmt.Sprintf("the token refused to unwrap a test key: %v", err))
	}
	if err != nil {
		return err
	}
	_ = s.module.DestroyObject(s.handle, restored) // if this fails, the key is deleted with the session
	return do(wrapKey)
}

// trialForInit runs the trial for an initialisation. It fails if the token cannot hold a DKEK, but tolerates
// the failure of a key family, such as RSA, which the cluster may not need.
func (s *session) trialForInit(op string) error {
	r, err := s.record()
	if err != nil {
		return err
	}
	if r.shares > 0 {
		// This driver has initialised the token before. Test only the wrapping, and no key types, so that a failing
		// type cannot prevent a cluster from provisioning one of its existing tokens again.
		return s.trial(op, nil)
	}
	err = s.trial(op, s.trialTypes())
	if errors.Is(err, hsm.ErrUnsupported) && !errors.Is(err, hsm.ErrWrapsNothing) {
		return nil // only individual key families failed
	}
	return err
}

// tryDKEK runs the trial without initialising the token. If the user is not logged in, a failed trial is
// inconclusive and is reported as hsm.ErrNotLoggedIn.
func (t *token) tryDKEK() error {
	const op = "try"
	if !t.canWrap() {
		return t.cannotHoldDKEK(op, noWrapMechanism)
	}
	if t.loggedIn {
		return t.withSession(op, readOnly, func(s *session) error { return s.trial(op, s.trialTypes()) })
	}

	// withSession may discard the session if its callback fails, so the result of the trial is passed separately.
	var trialErr error
	err := t.withSession(op, readOnly, func(s *session) error {
		trialErr = s.trial(op, s.trialTypes())
		return nil
	})
	if err != nil {
		return err
	}
	if trialErr != nil {
		return t.fail(op, hsm.ErrNotLoggedIn, "the user PIN is required to test whether the token can hold a DKEK")
	}
	return nil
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
	return " (an nShield requires import and tokenkeys in the variable CKNFAST_OVERRIDE_SECURITY_ASSURANCES)"
}

// noWrapMechanism is the reason to pass to cannotHoldDKEK if the token has no wrapping mechanism.
const noWrapMechanism = ""

// cannotHoldDKEK returns an hsm.ErrWrapsNothing error with the given reason.
func (t *token) cannotHoldDKEK(op, reason string) error {
	if reason == noWrapMechanism {
		reason = "it wraps no keys according to RFC 5649: its module lacks the mechanism CKM_AES_KEY_WRAP_KWP" +
			t.cardAdvice
	}
	return t.fail(op, hsm.ErrWrapsNothing, reason)
}

// trialBeforeWipe runs the trial as the user if the user is logged in, and otherwise as the SO. It returns nil
// if the wipe may proceed. If the trial fails as the SO, the wipe may still proceed if the token has no keys to lose.
func (t *token) trialBeforeWipe(op string, soPIN []byte) error {
	info, err := t.tokenInfo()
	if err != nil {
		return err
	}
	if info.Flags&pkcs11.CKF_TOKEN_INITIALIZED == 0 {
		return nil // a token that was never initialised cannot be tested
	}
	if t.loggedIn {
		return t.withSession(op, readOnly, func(s *session) error { return s.trialForInit(op) })
	}

	var trialErr error // separate from err, which reports a failure to log in or to open a session
	err = t.asSO(op, soPIN, func(pkcs11.SessionHandle) error {
		return t.withSession(op, readOnly, func(s *session) error {
			trialErr = s.trialForInit(op)
			return nil
		})
	})
	if errors.Is(err, hsm.ErrUnsupported) {
		return t.fail(op, hsm.ErrUnsupported,
			"the token does not let programs log in as security officer (SO): "+ownerHint)
	}
	if err != nil {
		return err
	}
	if trialErr == nil || info.Flags&pkcs11.CKF_USER_PIN_INITIALIZED == 0 {
		return nil // the trial passed, or the token has no user and hence no keys to lose
	}
	r, err := t.readRecord(op)
	if err != nil {
		return err
	}
	if r.shares > 0 && !r.complete {
		return nil // after an interrupted initialisation there are no keys to lose either
	}
	// The failure is inconclusive, because many tokens do not let the SO use keys.
	return t.fail(op, hsm.ErrNotLoggedIn, fmt.Sprintf("the user PIN is required to test whether the token can hold a "+
		"DKEK, so nothing was deleted: log in first (the test as security officer failed: %v)", trialErr))
}

// readRecord calls session.record with a session from the pool.
func (t *token) readRecord(op string) (r record, err error) {
	err = t.withSession(op, readOnly, func(s *session) error {
		r, err = s.record()
		return err
	})
	return r, err
}
