//go:build pkcs11

package pkcs11

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

var (
	// errClosed: nothing was done, because no token is open or the open one was lost.
	errClosed = errors.New("no token is open")
	// errStale: nothing was done, because a key was deleted meanwhile.
	errStale = errors.New("the token's keys have changed")
)

// refusals maps the codes of operations that were not done to their reasons.
var refusals = map[pkcs11.Error]error{
	pkcs11.CKR_DATA_INVALID:                     hsm.ErrBadInput,
	pkcs11.CKR_DATA_LEN_RANGE:                   hsm.ErrBadInput,
	pkcs11.CKR_DEVICE_MEMORY:                    hsm.ErrFull,
	pkcs11.CKR_ENCRYPTED_DATA_INVALID:           hsm.ErrDecryption,
	pkcs11.CKR_ENCRYPTED_DATA_LEN_RANGE:         hsm.ErrDecryption,
	pkcs11.CKR_WRAPPED_KEY_INVALID:              hsm.ErrBadBlob,
	pkcs11.CKR_WRAPPED_KEY_LEN_RANGE:            hsm.ErrBadBlob,
	pkcs11.CKR_SESSION_COUNT:                    hsm.ErrInUse,
	pkcs11.CKR_SESSION_EXISTS:                   hsm.ErrInUse,
	pkcs11.CKR_TOKEN_WRITE_PROTECTED:            hsm.ErrWrongState,
	pkcs11.CKR_PIN_EXPIRED:                      hsm.ErrWrongState,
	pkcs11.CKR_FUNCTION_NOT_SUPPORTED:           hsm.ErrUnsupported,
	pkcs11.CKR_USER_TYPE_INVALID:                hsm.ErrUnsupported,
	pkcs11.CKR_MECHANISM_INVALID:                hsm.ErrUnsupported,
	pkcs11.CKR_MECHANISM_PARAM_INVALID:          hsm.ErrUnsupported,
	pkcs11.CKR_KEY_FUNCTION_NOT_PERMITTED:       hsm.ErrUnsupported,
	pkcs11.CKR_KEY_NOT_WRAPPABLE:                hsm.ErrUnsupported,
	pkcs11.CKR_KEY_SIZE_RANGE:                   hsm.ErrUnsupported,
	pkcs11.CKR_KEY_TYPE_INCONSISTENT:            hsm.ErrUnsupported,
	pkcs11.CKR_KEY_UNEXTRACTABLE:                hsm.ErrUnsupported,
	pkcs11.CKR_ATTRIBUTE_READ_ONLY:              hsm.ErrUnsupported,
	pkcs11.CKR_ATTRIBUTE_TYPE_INVALID:           hsm.ErrUnsupported,
	pkcs11.CKR_ATTRIBUTE_VALUE_INVALID:          hsm.ErrUnsupported,
	pkcs11.CKR_DOMAIN_PARAMS_INVALID:            hsm.ErrUnsupported,
	pkcs11.CKR_TEMPLATE_INCOMPLETE:              hsm.ErrUnsupported,
	pkcs11.CKR_TEMPLATE_INCONSISTENT:            hsm.ErrUnsupported,
	pkcs11.CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT: hsm.ErrUnsupported,
	pkcs11.CKR_WRAPPING_KEY_TYPE_INCONSISTENT:   hsm.ErrUnsupported,
	pkcs11.CKR_CURVE_NOT_SUPPORTED:              hsm.ErrUnsupported,
	pkcs11.CKR_ACTION_PROHIBITED:                hsm.ErrUnsupported,
}

// lostCodes lists the codes for a token or session that is gone: nothing was done.
var lostCodes = map[pkcs11.Error]bool{
	pkcs11.CKR_CRYPTOKI_NOT_INITIALIZED: true,
	pkcs11.CKR_SESSION_CLOSED:           true,
	pkcs11.CKR_SESSION_HANDLE_INVALID:   true,
	pkcs11.CKR_SLOT_ID_INVALID:          true,
	pkcs11.CKR_TOKEN_NOT_PRESENT:        true,
	pkcs11.CKR_TOKEN_NOT_RECOGNIZED:     true,
	pkcs11.CKR_USER_NOT_LOGGED_IN:       true,
}

// deviceFaultCodes lists the codes for a token that was removed or failed during a call.
var deviceFaultCodes = map[pkcs11.Error]bool{
	pkcs11.CKR_DEVICE_ERROR:   true,
	pkcs11.CKR_DEVICE_REMOVED: true,
}

// isCode reports whether err is one of these codes of a module.
func isCode(err error, codes ...pkcs11.Error) bool {
	var code pkcs11.Error
	return errors.As(err, &code) && slices.Contains(codes, code)
}

// codeOf returns the module's code in an error, or CKR_OK.
func codeOf(err error) (code pkcs11.Error) {
	errors.As(err, &code)
	return code
}

// isTemplateError reports whether a token refused the attributes that describe an object.
func isTemplateError(err error) bool {
	return isCode(err, pkcs11.CKR_ATTRIBUTE_TYPE_INVALID, pkcs11.CKR_ATTRIBUTE_VALUE_INVALID, pkcs11.CKR_TEMPLATE_INCONSISTENT)
}

// fail returns the error for an operation that was not done.
func (t *token) fail(op string, cause error, detail string) error {
	return &hsm.Error{Op: op, Device: t.name(), Err: cause, Detail: detail}
}

// partialError is an error after which something may have remained in the token, whatever the module
// reported.
type partialError struct{ error }

func (p partialError) Unwrap() error { return p.error }

// classifyError turns a module's error into the error of an operation; changes says whether the
// operation may change the token. If the token was lost, it must be opened again before its
// next use.
func (t *token) classifyError(op string, changes bool, err error) error {
	var code pkcs11.Error
	var hsmErr *hsm.Error
	var partial partialError
	isPartial := errors.As(err, &partial)
	switch {
	case err == nil || err == errClosed:
		return err
	case !errors.As(err, &code):
		if isPartial && errors.As(err, &hsmErr) {
			return fmt.Errorf("%v", err)
		}
		return err
	case !isPartial && isCode(code, pkcs11.CKR_KEY_HANDLE_INVALID, pkcs11.CKR_OBJECT_HANDLE_INVALID,
		pkcs11.CKR_WRAPPING_KEY_HANDLE_INVALID, pkcs11.CKR_UNWRAPPING_KEY_HANDLE_INVALID):
		return errStale
	case lostCodes[code] || deviceFaultCodes[code]:
		t.lost.Store(true)
		if isPartial || changes && deviceFaultCodes[code] {
			return fmt.Errorf("%w: %v", hsm.ErrGone, err)
		}
		return errClosed
	case isPartial || refusals[code] == nil:
		return err
	case code == pkcs11.CKR_PIN_EXPIRED:
		return t.fail(op, refusals[code], "the PIN has expired: change it")
	}
	return t.fail(op, refusals[code], err.Error())
}

// wireCauses lists the errors that a helper can report, by their index here: both sides are the
// same program.
var wireCauses = []error{
	hsm.ErrNotLoggedIn, hsm.ErrPINBlocked, hsm.ErrSOPINBlocked, hsm.ErrBadPINFormat, hsm.ErrNotInitialised,
	hsm.ErrSharesMissing, hsm.ErrTooManyShares, hsm.ErrNoBackup, hsm.ErrNoKey, hsm.ErrSlotUsed, hsm.ErrBadSlot,
	hsm.ErrFull, hsm.ErrWrapsNothing, hsm.ErrUnsupported, hsm.ErrWrongState, hsm.ErrWrongDKEK, hsm.ErrBadBlob, hsm.ErrBadInput,
	hsm.ErrTooLarge, hsm.ErrDecryption, ErrNotInFolder, hsm.ErrGone, hsm.ErrInUse, hsm.ErrStorage, ErrModule, ErrAmbiguous, ErrNoSerial,
}

// wireError is an error as a helper sends it.
type wireError struct {
	Op, Device, Detail string
	Done               bool // the outcome is unknown: this is no *hsm.Error
	Cause              int  // its index in causes plus one; 0: none
	PIN                *hsm.PINError
	Clash              *hsm.ClashError
}

func encodeError(err error) []byte {
	switch err {
	case errClosed:
		return []byte{respClosed}
	case errStale:
		return []byte{respStale}
	}
	f := wireError{Done: true, Detail: err.Error()}
	var hsmErr *hsm.Error
	if errors.As(err, &hsmErr) {
		f = wireError{Op: hsmErr.Op, Device: hsmErr.Device, Detail: hsmErr.Detail}
	}
	errors.As(err, &f.PIN)
	errors.As(err, &f.Clash)
	for i, cause := range wireCauses {
		if errors.Is(err, cause) && (cause != hsm.ErrPINBlocked || !errors.Is(err, hsm.ErrSOPINBlocked)) {
			f.Cause = i + 1
			break
		}
	}
	out, _ := json.Marshal(f) // text and numbers only
	return append([]byte{respError}, out...)
}

// decodeError reverses encodeError, for an operation of a device.
func decodeError(op, device string, data []byte) error {
	var f wireError
	if err := json.Unmarshal(data, &f); err != nil {
		return fmt.Errorf("hsm: %s: %s: a helper's answer: %w", op, device, err)
	}
	var cause error
	switch {
	case f.PIN != nil:
		cause = f.PIN
	case f.Clash != nil:
		cause = f.Clash
	case f.Cause > 0 && f.Cause <= len(wireCauses):
		cause = wireCauses[f.Cause-1]
	}
	if !f.Done && cause != nil {
		return &hsm.Error{Op: f.Op, Device: f.Device, Err: cause, Detail: f.Detail}
	}
	return &unknownOutcomeError{fmt.Sprintf("hsm: %s: %s: %s", op, device, f.Detail), cause}
}

// unknownOutcomeError is an error with an unknown outcome. Its text includes its cause.
type unknownOutcomeError struct {
	text  string
	cause error // may be nil
}

func (d *unknownOutcomeError) Error() string { return d.text }

func (d *unknownOutcomeError) Unwrap() error { return d.cause }
