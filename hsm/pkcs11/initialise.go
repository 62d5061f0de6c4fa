//go:build pkcs11

package pkcs11

import (
	"errors"
	"fmt"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// initialise wipes the token, sets a user PIN, and records how many shares its DKEK has. Once
// the token is wiped, no error says that nothing was done.
func (t *token) initialise(so, pin []byte, label string, shares int) error {
	const op = "initialise"
	if !t.wraps() {
		return t.unable(op, "")
	}
	if err := t.rehearse(op, so); err != nil {
		return err
	}
	before, err := t.info()
	if err != nil {
		return err
	}
	skipTrial := t.loggedIn || before.State == hsm.Ready || before.State == hsm.SharesMissing
	r := record{shares: shares}
	if t.noSerial { // it is found by its label
		info, err := t.tokenInfo()
		if err != nil {
			return err
		}
		label, r.label = trimPadding(info.Label), label
	}
	if err := t.wipe(op, so, label); err != nil {
		return err
	}
	if err := t.setUpAfterWipe(op, so, pin, r, skipTrial); err != nil {
		t.lost.Store(true)
		// The causes are only quoted: wrapping them could say that nothing was done.
		if errors.Is(err, hsm.ErrUnsupported) && !errors.Is(err, hsm.ErrWrapsNothing) {
			return fmt.Errorf("the token was wiped, and then: %v: %s", err, ownerHint)
		}
		return fmt.Errorf("the token was wiped, and then: %v", err)
	}
	return nil
}

// wipe deletes everything on the token.
func (t *token) wipe(op string, so []byte, label string) error {
	if err := t.logOut(op); err != nil {
		return err
	}
	_ = t.module.CloseSession(t.anchor)
	err := t.module.InitToken(t.slot, pinString(so), label)
	t.mu.Lock()
	t.recorded, t.known = nil, nil
	t.mu.Unlock()
	var openErr error
	if t.anchor, openErr = t.openSession(); openErr != nil {
		t.lost.Store(true)
	}
	if refusals[codeOf(err)] == hsm.ErrUnsupported {
		return t.fail(op, hsm.ErrUnsupported, fmt.Sprintf("%v: %s", err, ownerHint))
	}
	return t.classifyPINError(op, true, err)
}

// setUpAfterWipe sets the user PIN of a token that was just wiped, and writes its first record. If its user
// could not do the trial before the wipe, it is done now.
func (t *token) setUpAfterWipe(op string, so, pin []byte, r record, skipTrial bool) error {
	err := t.asSO(op, so, func(s pkcs11.SessionHandle) error {
		if err := t.module.InitPIN(s, pinString(pin)); err != nil {
			return err
		}
		if isCode(t.checkPINExpiry(s), pkcs11.CKR_PIN_EXPIRED) {
			_ = t.module.SetPIN(s, pinString(so), pinString(so)) // otherwise the SO could not make a trusted wrapping key
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := t.firstLogin(op, pin); err != nil {
		return err
	}
	if !skipTrial {
		if err := t.with(op, false, func(s *session) error { return s.qualify(op) }); err != nil {
			return err
		}
	}
	if err := t.with(op, true, func(s *session) error { return s.keep(r) }); err != nil {
		return err
	}
	return t.logOut(op)
}

// firstLogin logs in with a PIN that the SO has set. Some tokens demand that its user sets such a
// PIN again before the first use.
func (t *token) firstLogin(op string, pin []byte) error {
	err := t.module.Login(t.anchor, pkcs11.CKU_USER, pinString(pin))
	if err == nil {
		err = t.checkPINExpiry(t.anchor)
	}
	if isCode(err, pkcs11.CKR_PIN_EXPIRED) {
		err = t.module.SetPIN(t.anchor, pinString(pin), pinString(pin))
	}
	if err != nil {
		return t.classifyPINError(op, false, err)
	}
	return t.loginAs(op, pkcs11.CKU_USER, pin)
}

// checkPINExpiry makes a harmless call, which a token refuses if the PIN has expired.
func (t *token) checkPINExpiry(s pkcs11.SessionHandle) error {
	if err := t.module.FindObjectsInit(s, recordTemplate()); err != nil {
		return err
	}
	return t.module.FindObjectsFinal(s)
}
