//go:build pkcs11

package pkcs11

import (
	"unsafe"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file logs in and changes PINs, in the helper process that runs the vendor's module. A token has two roles,
// each with its own PIN: the user, who works with keys, and the security officer (SO), who can reset the user's PIN.
//
// The calls use token.anchor, the session that stays open to maintain the login. If the connection is broken
// (token.lost), they return errClosed, which causes the parent process to reopen the token.

// These are the values for the isSO parameter of classifyPINError.
const (
	forUserPIN = false
	forSOPIN   = true
)

// triesUnknown replaces a number of PIN tries that the token does not report.
const triesUnknown = -1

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
		if isCode(err, pkcs11.CKR_OBJECT_HANDLE_INVALID) { // a YubiHSM's PIN names a missing authentication key
			err = pkcs11.Error(pkcs11.CKR_PIN_INCORRECT)
		}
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
	return t.classifyError(op, readOnly, err)
}

// classifyPINError converts the module's error from a call that was passed a PIN to an error of package hsm.
// isSO specifies whether that PIN was the SO-PIN.
func (t *token) classifyPINError(op string, isSO bool, err error) error {
	switch {
	case isCode(err, pkcs11.CKR_PIN_INCORRECT):
		left := triesUnknown
		if tries, err := t.tries(); err == nil {
			left = tries.User
			if isSO {
				left = tries.SO
			}
		}
		return t.fail(op, &hsm.PINError{SO: isSO, Left: left}, "")
	case isCode(err, pkcs11.CKR_PIN_LOCKED) && isSO:
		return t.fail(op, hsm.ErrSOPINBlocked, "")
	case isCode(err, pkcs11.CKR_PIN_LOCKED):
		return t.fail(op, hsm.ErrPINBlocked, "")
	case isCode(err, pkcs11.CKR_USER_PIN_NOT_INITIALIZED):
		return t.fail(op, hsm.ErrNotInitialised, "")
	case isCode(err, pkcs11.CKR_ARGUMENTS_BAD) && t.traits.blobKind == hsm.BlobYubiHSM:
		return t.fail(op, hsm.ErrBadPINFormat, "a YubiHSM's PIN must be the authentication key's number, "+
			"as four hexadecimal digits, followed by a password of 8 to 64 characters")
	case isCode(err, pkcs11.CKR_PIN_INVALID, pkcs11.CKR_PIN_LEN_RANGE):
		return t.fail(op, hsm.ErrBadPINFormat, "the token does not accept a PIN of this form: "+err.Error())
	}
	return t.classifyError(op, mayModify, err)
}

// tries derives the remaining tries for each PIN from the token's flags: 0 (blocked), 1 (last try) or
// triesUnknown.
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
		return triesUnknown
	}
	// These flags show that a wrong PIN has been entered since the last correct one.
	const userFailed = pkcs11.CKF_USER_PIN_COUNT_LOW | pkcs11.CKF_USER_PIN_FINAL_TRY | pkcs11.CKF_USER_PIN_LOCKED
	const soFailed = pkcs11.CKF_SO_PIN_COUNT_LOW | pkcs11.CKF_SO_PIN_FINAL_TRY | pkcs11.CKF_SO_PIN_LOCKED
	return hsm.PINTries{
		User: count(pkcs11.CKF_USER_PIN_LOCKED, pkcs11.CKF_USER_PIN_FINAL_TRY), UserMax: triesUnknown,
		SO: count(pkcs11.CKF_SO_PIN_LOCKED, pkcs11.CKF_SO_PIN_FINAL_TRY), SOMax: triesUnknown,
		UserRight: info.Flags&userFailed == 0,
		SORight:   info.Flags&soFailed == 0,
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
		// A blank token has no PIN, unless its owner has initialised it with the vendor's tool.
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
		return t.classifyPINError(op, forUserPIN, err)
	}
	return nil
}

// asSO logs in as the SO, calls do, and logs out. An error from do takes precedence over one
// from the logout.
func (t *token) asSO(op string, soPIN []byte, do func(pkcs11.SessionHandle) error) error {
	if err := t.loginAs(op, pkcs11.CKU_SO, soPIN); err != nil {
		return err
	}
	err := do(t.anchor)
	logoutErr := t.logOut(op)
	if err != nil {
		return t.classifyPINError(op, forUserPIN, err)
	}
	return logoutErr
}

// unblockPIN logs in as the SO and sets a new user PIN.
func (t *token) unblockPIN(soPIN, new []byte) error {
	return t.asSO("unblock PIN", soPIN,
		func(s pkcs11.SessionHandle) error { return t.module.InitPIN(s, pinString(new)) })
}

// changeSOPIN replaces the SO-PIN.
func (t *token) changeSOPIN(old, new []byte) error {
	return t.asSO("change SO-PIN", old,
		func(s pkcs11.SessionHandle) error { return t.module.SetPIN(s, pinString(old), pinString(new)) })
}
