//go:build pkcs11

package pkcs11

import (
	"errors"
	"fmt"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file implements Device.Initialise in the helper process that runs the vendor's module. It uses these terms:
//
//   - The SO is the token's security officer.
//   - The record is the object in which the driver stores its metadata on the token (see record.go).
//   - The trial tests with temporary keys whether the token can hold a DKEK (see trial.go).
//   - The anchor is the session that stays open to maintain the login.
//   - A token that is marked as lost is reopened before its next use.
//   - ownerHint is the advice to initialise the token with the vendor's tool instead of this driver.

// initialise runs the trial, wipes the token, sets the user PIN, and records the number of DKEK shares.
// An error after the wipe is never an *hsm.Error, which would mean that the token is unchanged.
func (t *token) initialise(soPIN, pin []byte, label string, shares int) error {
	const op = "initialise"
	if !t.canWrap() {
		return t.cannotHoldDKEK(op, "")
	}
	if err := t.trialBeforeWipe(op, soPIN); err != nil {
		return err
	}
	before, err := t.info()
	if err != nil {
		return err
	}
	// Without a user login the trial may be skipped or inconclusive, so it is repeated after the wipe. That is
	// unnecessary if it has just run as the user, or if the driver has initialised this token before.
	skipTrial := t.loggedIn || before.State == hsm.Ready || before.State == hsm.SharesMissing
	r := record{shares: shares}
	if t.noSerial { // the label identifies the token and must not change, so the new label goes in the record
		info, err := t.tokenInfo()
		if err != nil {
			return err
		}
		r.label = label
		label = trimPadding(info.Label)
	}

	if err := t.wipe(op, soPIN, label); err != nil {
		return err
	}
	if err := t.setUpAfterWipe(op, soPIN, pin, r, skipTrial); err != nil {
		t.lost.Store(true)
		// The vendor's tool can help if the token does not support a step of the setup. It cannot help a token
		// that is unable to wrap keys, whose error (ErrWrapsNothing) also matches ErrUnsupported.
		//
		// Both messages use %v, not %w: callers take an *hsm.Error to mean that the token is unchanged.
		needsVendorTool := errors.Is(err, hsm.ErrUnsupported) && !errors.Is(err, hsm.ErrWrapsNothing)
		if needsVendorTool {
			return fmt.Errorf("initialisation failed after the token was wiped: %v: %s", err, ownerHint)
		}
		return fmt.Errorf("initialisation failed after the token was wiped: %v", err)
	}
	return t.checkSerialUnchanged()
}

// checkSerialUnchanged returns an error if the wipe gave the token another serial, as it does in Kryoptic. A node
// could not find such a token again. The token has its PIN by now, so it is ready for use as an owner-managed one.
func (t *token) checkSerialUnchanged() error {
	info, err := t.tokenInfo()
	if err != nil {
		return fmt.Errorf("%w: cannot read the token's serial number after its initialisation", hsm.ErrGone)
	}
	serial := serialOf(t.slotID, info)
	if serial == t.serial {
		return nil
	}
	t.lost.Store(true) // the token must not receive a DKEK under its previous serial
	return fmt.Errorf("the token was initialised, but that changed its serial number from %s to %s: "+
		"put the new serial into its URI, and add initialised=yes, which prevents further changes", t.serial, serial)
}

// wipe deletes everything on the token.
func (t *token) wipe(op string, soPIN []byte, label string) error {
	if err := t.logOut(op); err != nil {
		return err
	}
	_ = t.module.CloseSession(t.anchor) // C_InitToken fails while a session is open
	initErr := t.module.InitToken(t.slotID, pinString(soPIN), label)

	// Whether or not that succeeded, discard the cached contents and replace the closed session.
	t.mu.Lock()
	t.cachedRecord, t.cachedKeys = nil, nil
	t.mu.Unlock()
	var openErr error
	t.anchor, openErr = t.openSession()
	if openErr != nil {
		t.lost.Store(true)
	}

	// refusals maps PKCS#11 return codes to the errors of package hsm.
	if refusals[codeOf(initErr)] == hsm.ErrUnsupported {
		return t.fail(op, hsm.ErrUnsupported, fmt.Sprintf("%v: %s", initErr, ownerHint))
	}
	return t.classifyPINError(op, forSOPIN, initErr)
}

// setUpAfterWipe sets the user PIN of a freshly wiped token, writes the record r, and logs out. Unless
// skipTrial is set, it runs the trial as the user before it writes the record.
func (t *token) setUpAfterWipe(op string, soPIN, pin []byte, r record, skipTrial bool) error {
	err := t.asSO(op, soPIN, func(s pkcs11.SessionHandle) error {
		if err := t.module.InitPIN(s, pinString(pin)); err != nil {
			return err
		}
		if isCode(t.checkPINExpiry(s), pkcs11.CKR_PIN_EXPIRED) {
			// Renew the SO-PIN by setting it to the same value. Provisioning needs it to create the wrapping key.
			_ = t.module.SetPIN(s, pinString(soPIN), pinString(soPIN))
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
		if err := t.withSession(op, readOnly, func(s *session) error { return s.trialForInit(op) }); err != nil {
			return err
		}
	}
	if err := t.withSession(op, mayModify, func(s *session) error { return s.writeRecord(r) }); err != nil {
		return err
	}
	return t.logOut(op)
}

// firstLogin logs in with a PIN that the SO has set. Some tokens treat such a PIN as expired until the
// user changes it, in which case firstLogin sets it again to the same value.
func (t *token) firstLogin(op string, pin []byte) error {
	err := t.module.Login(t.anchor, pkcs11.CKU_USER, pinString(pin))
	if err == nil { // the expiry may be reported by the login or only by the next call
		err = t.checkPINExpiry(t.anchor)
	}
	if isCode(err, pkcs11.CKR_PIN_EXPIRED) {
		err = t.module.SetPIN(t.anchor, pinString(pin), pinString(pin))
	}
	if err != nil {
		return t.classifyPINError(op, forUserPIN, err)
	}
	return t.loginAs(op, pkcs11.CKU_USER, pin)
}

// checkPINExpiry makes a call without side effects, which fails with CKR_PIN_EXPIRED if the PIN has expired.
func (t *token) checkPINExpiry(s pkcs11.SessionHandle) error {
	if err := t.module.FindObjectsInit(s, recordTemplate()); err != nil {
		return err
	}
	return t.module.FindObjectsFinal(s)
}
