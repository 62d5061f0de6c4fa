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

// This file classifies the return codes of a module, the vendor's PKCS#11 library. The module runs in a
// child process, the helper, so the file also encodes errors for the helper to send to its parent.
//
// Callers rely on one distinction: an *hsm.Error means that the operation was not performed, whereas
// after other errors its outcome is unknown.

// These errors tell the parent process that a request had no effect and can be retried.
var (
	// errClosed means that no token is open, or that the connection to it was lost.
	errClosed = errors.New("no token is open")
	// errStale means that a handle was invalid, because its key has been deleted.
	errStale = errors.New("the token's keys have changed")
)

// refusals maps the return codes with which a token declines an operation to the errors of package hsm.
//
// The driver checks every input that has a fixed or minimum length. A length that the token rejects therefore
// exceeds a limit of its own, and another device may accept the input.
var refusals = map[pkcs11.Error]error{
	pkcs11.CKR_DATA_INVALID:                     hsm.ErrBadInput,
	pkcs11.CKR_DATA_LEN_RANGE:                   hsm.ErrTooLarge,
	pkcs11.CKR_DEVICE_MEMORY:                    hsm.ErrFull,
	pkcs11.CKR_ENCRYPTED_DATA_INVALID:           hsm.ErrDecryption,
	pkcs11.CKR_ENCRYPTED_DATA_LEN_RANGE:         hsm.ErrTooLarge,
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

// lostCodes is the set of return codes which mean that the token, the session or the login is gone, and
// that the call had no effect.
var lostCodes = map[pkcs11.Error]bool{
	pkcs11.CKR_CRYPTOKI_NOT_INITIALIZED: true,
	pkcs11.CKR_SESSION_CLOSED:           true,
	pkcs11.CKR_SESSION_HANDLE_INVALID:   true,
	pkcs11.CKR_SLOT_ID_INVALID:          true,
	pkcs11.CKR_TOKEN_NOT_PRESENT:        true,
	pkcs11.CKR_TOKEN_NOT_RECOGNIZED:     true,
	pkcs11.CKR_USER_NOT_LOGGED_IN:       true,
}

// deviceFaultCodes is the set of return codes which mean that the token failed or was removed during the
// call. The call may have taken effect.
var deviceFaultCodes = map[pkcs11.Error]bool{
	pkcs11.CKR_DEVICE_ERROR:   true,
	pkcs11.CKR_DEVICE_REMOVED: true,
}

// isCode reports whether err is, or wraps, one of the given PKCS#11 return codes.
func isCode(err error, codes ...pkcs11.Error) bool {
	var code pkcs11.Error
	return errors.As(err, &code) && slices.Contains(codes, code)
}

// codeOf returns the PKCS#11 return code in err, or CKR_OK if there is none.
func codeOf(err error) (code pkcs11.Error) {
	errors.As(err, &code)
	return code
}

// isTemplateError reports whether the token rejected a template, the list of attributes for a new object.
func isTemplateError(err error) bool {
	return isCode(err,
		pkcs11.CKR_ATTRIBUTE_TYPE_INVALID, pkcs11.CKR_ATTRIBUTE_VALUE_INVALID, pkcs11.CKR_TEMPLATE_INCONSISTENT)
}

// fail returns an [hsm.Error], which tells the caller that the operation was not performed.
func (t *token) fail(op string, cause error, detail string) error {
	return &hsm.Error{Op: op, Device: t.name(), Err: cause, Detail: detail}
}

// partialError marks an error that occurred after the operation may have changed the token. The outcome
// is then unknown, even if the return code would otherwise mean that nothing happened.
type partialError struct{ error }

func (p partialError) Unwrap() error { return p.error }

// classifyError converts an error from the module to the error that the operation reports. modifies
// specifies whether the operation can modify the token. If the code shows that the connection is broken,
// classifyError also marks the token as lost, so that it is reopened before its next use.
func (t *token) classifyError(op string, modifies bool, err error) error {
	if err == nil || err == errClosed {
		return err
	}
	isPartial := errors.As(err, new(partialError))
	var code pkcs11.Error
	if !errors.As(err, &code) { // the error comes from the driver, not from the module
		if isPartial && errors.As(err, new(*hsm.Error)) {
			return fmt.Errorf("%v", err) // hide the *hsm.Error, which would claim that nothing was done
		}
		return err
	}

	switch {
	case lostCodes[code] || deviceFaultCodes[code]:
		t.lost.Store(true)
		mayHaveChanged := isPartial || (modifies && deviceFaultCodes[code])
		if mayHaveChanged { // errClosed would cause a retry
			return fmt.Errorf("%w: %v", hsm.ErrGone, err)
		}
		return errClosed
	case isPartial:
		return err
	case isCode(code, pkcs11.CKR_KEY_HANDLE_INVALID, pkcs11.CKR_OBJECT_HANDLE_INVALID,
		pkcs11.CKR_WRAPPING_KEY_HANDLE_INVALID, pkcs11.CKR_UNWRAPPING_KEY_HANDLE_INVALID):
		return errStale
	case code == pkcs11.CKR_PIN_EXPIRED:
		return t.fail(op, refusals[code], "the PIN has expired: change it")
	case refusals[code] != nil:
		return t.fail(op, refusals[code], err.Error())
	}
	return err // an unrecognised code, so the outcome is unknown
}

// wireCauses lists the sentinel errors that a helper can report. They are sent by index, which is safe
// because the helper and its parent are the same executable. The first entry that matches is used.
var wireCauses = []error{
	hsm.ErrNotLoggedIn, hsm.ErrPINBlocked, hsm.ErrSOPINBlocked, hsm.ErrBadPINFormat, hsm.ErrNotInitialised,
	hsm.ErrSharesMissing, hsm.ErrTooManyShares, hsm.ErrNoBackup, hsm.ErrNoKey, hsm.ErrSlotUsed, hsm.ErrBadSlot,
	hsm.ErrFull, hsm.ErrWrapsNothing, hsm.ErrUnsupported, hsm.ErrWrongState, hsm.ErrWrongDKEK, hsm.ErrBadBlob,
	hsm.ErrBadInput, hsm.ErrTooLarge, hsm.ErrDecryption, ErrNotInFolder, hsm.ErrGone, hsm.ErrInUse, hsm.ErrStorage,
	ErrModule, ErrAmbiguous, ErrNoSerial,
}

// wireError is the JSON form in which a helper sends an error.
type wireError struct {
	Op, Device, Detail string
	Done               bool // the operation may have been performed: the error is not an *hsm.Error
	Cause              int  // the index in wireCauses plus one, or 0 if no entry matches
	PIN                *hsm.PINError
	Clash              *hsm.ClashError
}

// encodeError returns the response frame that reports err.
func encodeError(err error) []byte {
	switch err {
	case errClosed:
		return []byte{respClosed}
	case errStale:
		return []byte{respStale}
	}

	wire := wireError{Done: true, Detail: err.Error()}
	var hsmErr *hsm.Error
	if errors.As(err, &hsmErr) {
		wire = wireError{Op: hsmErr.Op, Device: hsmErr.Device, Detail: hsmErr.Detail}
	}
	errors.As(err, &wire.PIN)
	errors.As(err, &wire.Clash)
	for i, cause := range wireCauses {
		if cause == hsm.ErrPINBlocked && errors.Is(err, hsm.ErrSOPINBlocked) {
			continue // prefer the more specific ErrSOPINBlocked
		}
		if errors.Is(err, cause) {
			wire.Cause = i + 1
			break
		}
	}
	out, _ := json.Marshal(wire) // cannot fail for these field types
	return append([]byte{respError}, out...)
}

// decodeError rebuilds the error in the body of a respError response.
func decodeError(op, device string, data []byte) error {
	var wire wireError
	if err := json.Unmarshal(data, &wire); err != nil {
		return fmt.Errorf("hsm: %s: %s: internal error: malformed response from the helper process: %w",
			op, device, err)
	}
	var cause error
	switch {
	case wire.PIN != nil:
		cause = wire.PIN
	case wire.Clash != nil:
		cause = wire.Clash
	case wire.Cause > 0 && wire.Cause <= len(wireCauses):
		cause = wireCauses[wire.Cause-1]
	}
	if !wire.Done && cause != nil {
		return &hsm.Error{Op: wire.Op, Device: wire.Device, Err: cause, Detail: wire.Detail}
	}
	return &unknownOutcomeError{fmt.Sprintf("hsm: %s: %s: %s", op, device, wire.Detail), cause}
}

// unknownOutcomeError reports a failed operation that may have taken effect. text already describes cause.
type unknownOutcomeError struct {
	text  string
	cause error // may be nil
}

func (e *unknownOutcomeError) Error() string { return e.text }

func (e *unknownOutcomeError) Unwrap() error { return e.cause }
