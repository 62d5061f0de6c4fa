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

// trialKey is the value of the wrapping key in a trial. It is not secret.
const trialKey = "keycustodian v1 pkcs11 trial key"

// trial uses objects that only this session has. It does what a token with a DKEK must do: take a
// wrapping key, and wrap and unwrap a key according to RFC 5649.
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
	_ = s.module.DestroyObject(s.handle, restored) // otherwise it is deleted with the session
	return s.tryTypes(op, types, func(t hsm.KeyType) (flaws, error) { return s.tryType(wrapping{key, m}, t) })
}

// trialForInit is the trial for an initialisation. A family of keys that fails is no obstacle: the host may not
// need it. Keys are tried only in a token without a record, so that a cluster can refill the tokens that it has.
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

// tryDKEK does the trial for a host that does not initialise the token yet. Without a login, only a
// success counts.
func (t *token) tryDKEK() error {
	const op = "try"
	if !t.canWrap() {
		return t.cannotHoldDKEK(op, "")
	}
	if t.loggedIn {
		return t.withSession(op, false, func(s *session) error { return s.vendor.trial(s, op, s.trialTypes()) })
	}
	var trialErr error
	err := t.withSession(op, false, func(s *session) error { trialErr = s.vendor.trial(s, op, s.trialTypes()); return nil })
	if err == nil && trialErr != nil {
		return t.fail(op, hsm.ErrNotLoggedIn, "only its user can find out whether it can hold a DKEK")
	}
	return err
}

// TryDKEK implements hsm.Trier.
func (d *Device) TryDKEK(ctx context.Context) error {
	_, err := d.call(ctx, "try", request{kind: reqTrial})
	return err
}

// importHint says how an nShield takes keys from outside, which it refuses by default.
func (t *token) importHint() string {
	if !strings.Contains(filepath.Base(t.options.Module), "cknfast") {
		return ""
	}
	return " (an nShield allows it if the variable CKNFAST_OVERRIDE_SECURITY_ASSURANCES contains import)"
}

// cannotHoldDKEK says why the token cannot hold a DKEK. An empty reason means that it lacks the mechanism.
func (t *token) cannotHoldDKEK(op, why string) error {
	if why == "" && t.hasMechanism(pkcs11.CKM_AES_KEY_GEN) { // for others, the error's advice about cards is more useful
		why = "it wraps no keys according to RFC 5649: its module lacks the mechanism CKM_AES_KEY_WRAP_KWP"
	}
	return t.fail(op, hsm.ErrWrapsNothing, why)
}

// trialBeforeWipe does the trial before an initialisation deletes anything: as the user who is logged
// in, or else as the SO. Nothing can be tried on a token that was never initialised.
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
		return nil // without a user it has no keys
	}
	if r, err := t.readRecord(op); err != nil || r.shares > 0 && !r.complete {
		return err // an interrupted initialisation has left it without keys
	}
	// Many tokens let the SO do nothing with keys.
	return t.fail(op, hsm.ErrNotLoggedIn, fmt.Sprintf("only its user can find out whether the token can hold a DKEK, "+
		"so nothing was deleted: log in first (the SO's trial: %v)", trialErr))
}

// readRecord returns the token's record.
func (t *token) readRecord(op string) (r record, err error) {
	err = t.withSession(op, false, func(s *session) error {
		r, err = s.record()
		return err
	})
	return r, err
}
