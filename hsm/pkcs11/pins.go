//go:build pkcs11

package pkcs11

import (
	"unsafe"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file is the helper's side of logging in and changing PINs. A token has two roles, each with its own
// PIN: the user, who works with keys, and the security officer (SO), who can reset the user's PIN.

// pinString returns a string that shares pin's memory, because a copy in a string could not be wiped.
// The binding still copies the PIN for C, and frees that copy without wiping it.
func pinString(pin []byte) string { return unsafe.String(unsafe.SliceData(pin), len(pin)) }

// loginAs logs out and then logs in as user, which is CKU_USER or CKU_SO. Without the logout, C_Login
// would report that the session is already logged in, and would not check the PIN.
func (t *token) loginAs(op string, user uint, pin []byte) error {
	if err := t.logOut(op); err != nil {
		return err
	}
	if err := t.module.Login(t.anchor, user, pinString(pin)); err != nil {
		return t.classifyPINError(op, user == pkcs11.CKU_SO, err)
	}
	t.loggedIn = user == pkcs11.CKU_USER
	return nil
}

// logOut logs out. It also closes the idle sessions, because a logout invalidates their handles for
// private objects.
func (t *token) logOut(op string) error {
	if t.lost.Load() {
		return errClosed
	}
	t.loggedIn = false
	t.closeIdleSessions()
	err := t.module.Logout(t.anchor)
	if isCode(err, pkcs11.CKR_USER_NOT_LOGGED_IN) {
		return nil
	}
	return t.classifyError(op, false, err)
}

// classifyPINError is like classifyError, for a call that was passed a PIN. so specifies whether that was
// the SO-PIN.
func (t *token) classifyPINError(op string, so bool, err error) error {
	switch {
	case isCode(err, pkcs11.CKR_PIN_INCORRECT):
		left := -1 // unknown
		if tries, err := t.tries(); err == nil {
			left = tries.User
			if so {
				left = tries.SO
			}
		}
		return t.fail(op, &hsm.PINError{SO: so, Left: left}, "")
	case isCode(err, pkcs11.CKR_PIN_LOCKED) && so:
		return t.fail(op, hsm.ErrSOPINBlocked, "")
	case isCode(err, pkcs11.CKR_PIN_LOCKED):
		return t.fail(op, hsm.ErrPINBlocked, "")
	case isCode(err, pkcs11.CKR_USER_PIN_NOT_INITIALIZED):
		return t.fail(op, hsm.ErrNotInitialised, "")
	case isCode(err, pkcs11.CKR_PIN_INVALID, pkcs11.CKR_PIN_LEN_RANGE):
		return t.fail(op, hsm.ErrBadPINFormat, "the token does not accept a PIN of this form: "+err.Error())
	}
	return t.classifyError(op, true, err)
}

// tries derives the remaining tries for each PIN from the token's flags: 0 (blocked), 1 (last try) or
// -1 (unknown).
func (t *token) tries() (hsm.PINTries, error) {
	info, err := t.tokenInfo()
	if err != nil {
		return hsm.PINTries{}, err
	}
	count := func(locked, final uint) int {
		switch {
		case info.Flags&locked != 0:
			return 0
		case info.Flags&final != 0:
			return 1
		}
		return -1
	}
	return hsm.PINTries{
		User: count(pkcs11.CKF_USER_PIN_LOCKED, pkcs11.CKF_USER_PIN_FINAL_TRY), UserMax: -1,
		SO: count(pkcs11.CKF_SO_PIN_LOCKED, pkcs11.CKF_SO_PIN_FINAL_TRY), SOMax: -1,
		UserRight: info.Flags&
			(pkcs11.CKF_USER_PIN_COUNT_LOW|pkcs11.CKF_USER_PIN_FINAL_TRY|pkcs11.CKF_USER_PIN_LOCKED) == 0,
		SORight: info.Flags&(pkcs11.CKF_SO_PIN_COUNT_LOW|pkcs11.CKF_SO_PIN_FINAL_TRY|pkcs11.CKF_SO_PIN_LOCKED) == 0,
	}, nil
}

// login logs the user in.
func (t *token) login(pin []byte) error {
	const op = "login"
	info, err := t.info()
	switch {
	case err != nil:
		return err
	case info.State == hsm.Blank && !t.options.Initialised:
		return t.fail(op, hsm.ErrNotInitialised, "")
	}
	if err := t.loginAs(op, pkcs11.CKU_USER, pin); err != nil {
		return err
	}
	t.vendor.afterLogin(t)
	return nil
}

// changePIN replaces the user PIN.
func (t *token) changePIN(old, new []byte) error {
	const op = "change PIN"
	if t.lost.Load() {
		return errClosed
	}
	if err := t.module.SetPIN(t.anchor, pinString(old), pinString(new)); err != nil {
		return t.classifyPINError(op, false, err)
	}
	return nil
}

// asSO logs in with the SO-PIN so, calls do, and logs out. An error from do takes precedence over one
// from the logout.
func (t *token) asSO(op string, so []byte, do func(pkcs11.SessionHandle) error) error {
	if err := t.loginAs(op, pkcs11.CKU_SO, so); err != nil {
		return err
	}
	err := do(t.anchor)
	if logoutErr := t.logOut(op); err == nil {
		return logoutErr
	}
	return t.classifyPINError(op, false, err)
}

// unblockPIN logs in as the SO and sets a new user PIN.
func (t *token) unblockPIN(so, new []byte) error {
	return t.asSO("unblock PIN", so, func(s pkcs11.SessionHandle) error { return t.module.InitPIN(s, pinString(new)) })
}

// changeSOPIN replaces the SO-PIN.
func (t *token) changeSOPIN(old, new []byte) error {
	return t.asSO("change SO-PIN", old,
		func(s pkcs11.SessionHandle) error { return t.module.SetPIN(s, pinString(old), pinString(new)) })
}
