package smartcard

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// The driver's session with a card consists of the selected application and the login. The card loses the session
// when it is reset or when another program selects an application. If the driver cannot be sure of the session, it sets
// Device.needsReselect, and the next sendWithRetry restores the session first.

// status is a status word: the last two bytes of a response, which report the command's result (ISO 7816-4).
type status uint16

const statusSize = 2 // the size of a status word in bytes

const (
	statusOK             status = 0x9000
	statusMore           status = 0x6100 // the low byte is the number of bytes still available
	statusEndOfFile      status = 0x6282 // the file ended before the requested length
	statusPublicKeyAuth  status = 0x6300 // from VERIFY: the card also requires public-key authentication
	statusTries          status = 0x63C0 // the low four bits are the number of tries left
	statusBadResponseLen status = 0x6C00 // wrong response length requested; the low byte is the right one
	statusBadCommandLen  status = 0x6700 // the command has the wrong length
	statusLoginRequired  status = 0x6982
	statusBlocked        status = 0x6983
	statusInvalid        status = 0x6984 // a temporary initial PIN, data of another DKEK, or a key's use limit reached
	statusConditions     status = 0x6985 // the conditions of use are not satisfied
	statusBadData        status = 0x6A80
	statusUnsupported    status = 0x6A81
	statusNoFile         status = 0x6A82
	statusFull           status = 0x6A84
	statusBadParameters  status = 0x6A86
	statusNotFound       status = 0x6A88
	statusExists         status = 0x6A89
	statusBadOffset      status = 0x6B00
	statusBadInstruction status = 0x6D00
	statusBadClass       status = 0x6E00
)

func (s status) String() string { return fmt.Sprintf("status %04X", uint16(s)) }

// tries returns the number of tries in a status 63Cx. For any other status, ok is false.
func (s status) tries() (left int, ok bool) { return int(s & 0x0F), s&0xFFF0 == statusTries }

// sendFunc is the type of Device.sendOnce and Device.sendWithRetry.
type sendFunc func(ctx context.Context, op string, a apdu) ([]byte, status, error)

// sendOnce sends a command without restoring the session or retrying. The caller must check the status word.
func (d *Device) sendOnce(ctx context.Context, op string, a apdu) ([]byte, status, error) {
	data, word, err := d.exchange(ctx, a)
	if err != nil {
		return nil, 0, d.handleExchangeError(ctx, op, a, err)
	}
	return data, word, nil
}

// handleExchangeError returns the error for a command that received no valid response, and sets d.needsReselect if the
// session may have been affected.
func (d *Device) handleExchangeError(ctx context.Context, op string, a apdu, err error) error {
	var tooLong tooLongError
	if errors.As(err, &tooLong) { // the command was not sent
		return d.fail(op, hsm.ErrTooLarge, tooLong.Error())
	}
	if ctx.Err() == nil {
		d.needsReselect = true
		return d.outcomeUnknown(op, err)
	}
	// Interrupting a read-only command is harmless, because the next Transmit reports whether the card was reset.
	interruptedRead := isContextError(err) && a.readOnly
	if !interruptedRead {
		d.needsReselect = true
	}
	return ctx.Err()
}

// isContextError reports whether err was caused by a cancelled or expired context.
func isContextError(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}

// sendWithRetry sends a command, and retries it once in either of two cases. If the card did not execute the command
// because it had lost its state (after a reset, another program's SELECT or a logout), the session is restored first.
// If the card is full, it first reclaims the memory of deleted objects. The caller must check the status word.
func (d *Device) sendWithRetry(ctx context.Context, op string, a apdu) ([]byte, status, error) {
	if d.needsReselect {
		if err := d.restoreSession(ctx, op); err != nil {
			return nil, 0, err
		}
	}
	if err := d.checkKeyCreation(ctx, op, a); err != nil {
		return nil, 0, err
	}
	data, word, err := d.exchange(ctx, a)
	if d.isSessionLost(a, word, err) {
		if err := d.restoreSession(ctx, op); err != nil {
			return nil, 0, err
		}
		if err := d.checkKeyCreation(ctx, op, a); err != nil {
			return nil, 0, err
		}
		return d.sendOnce(ctx, op, a)
	}
	if err != nil {
		return nil, 0, d.handleExchangeError(ctx, op, a, err)
	}
	if word == statusFull {
		if err := d.readFreeMemory(ctx, op); err != nil { // this query makes the card reclaim memory
			return nil, 0, err
		}
		d.memory.known = false // the command will consume memory
		return d.sendOnce(ctx, op, a)
	}
	return data, word, nil
}

// isSessionLost reports whether a result shows that the card did not execute a command because the session was lost.
func (d *Device) isSessionLost(a apdu, word status, err error) bool {
	if err != nil {
		return errors.Is(err, ErrReset)
	}
	// An unknown class or instruction suggests that another application is selected. The exception is a command marked
	// mayBeUnsupported, whose instruction the SmartCard-HSM itself rejects in some states.
	otherApplication := word == statusBadClass || (word == statusBadInstruction && !a.mayBeUnsupported)
	// The driver retains the PIN while it considers itself logged in.
	loggedOut := word == statusLoginRequired && d.pins.retained != nil
	return otherApplication || loggedOut
}

// checkKeyCreation rejects a command that creates a key unless the DKEK is complete, because the key would have no
// backup. d.dkekComplete caches a successful check. restoreSession clears it, because another program may have
// initialised the card in the meantime.
func (d *Device) checkKeyCreation(ctx context.Context, op string, a apdu) error {
	if !a.createsKey || d.dkekComplete {
		return nil
	}
	return d.checkDKEKComplete(ctx, op)
}

// execute is like sendWithRetry, but returns an error for any status other than statusOK.
func (d *Device) execute(ctx context.Context, op string, a apdu) ([]byte, error) {
	data, word, err := d.sendWithRetry(ctx, op, a)
	if err != nil {
		return nil, err
	}
	// Another program can create a key with a counter that limits its operations. For a read-only command, such as a
	// signature, statusInvalid means that this limit has been reached.
	if word == statusInvalid && a.readOnly {
		return nil, d.fail(op, errConditions,
			"the key's use counter has run out: the program that made the key has set it")
	}
	return data, d.statusError(op, word)
}

// errConditions means that the card rejected a command in its current state. It does not prove that the card is
// unable to perform the command.
var errConditions = fmt.Errorf("%w: %w", hsm.ErrUnsupported, hsm.ErrWrongState)

// statusError converts a status to an error by its general meaning, or to nil for statusOK. If the status does not
// show whether the command was executed, the error is not an *hsm.Error. If the card requires a login, statusError
// also drops the retained PIN.
func (d *Device) statusError(op string, word status) error { return d.statusErrorFor(op, "", word) }

// statusErrorFor is like statusError, but the error names the command's target, such as a file, unless that is empty.
func (d *Device) statusErrorFor(op, target string, word status) error {
	detail := "the card answered with " + word.String()
	if target != "" {
		detail = target + ": " + detail
	}
	var cause error
	switch word {
	case statusOK:
		return nil
	case statusLoginRequired:
		d.pins.dropLogin()
		cause = hsm.ErrNotLoggedIn
	case statusBlocked:
		cause = hsm.ErrPINBlocked
	case statusBadCommandLen, statusBadData, statusBadParameters:
		cause = hsm.ErrBadInput
	case statusConditions:
		cause = errConditions
	case statusUnsupported, statusBadInstruction, statusBadClass:
		cause = hsm.ErrUnsupported
	case statusNoFile, statusNotFound:
		cause = hsm.ErrNoKey
	case statusFull:
		cause = hsm.ErrFull
	case statusExists:
		cause = hsm.ErrSlotUsed
	default:
		return d.outcomeUnknown(op, &unknownStatusError{word, detail})
	}
	return d.fail(op, cause, detail)
}

// An unknownStatusError reports a status that has no general meaning, such as 6F00.
type unknownStatusError struct {
	word   status
	detail string
}

func (e *unknownStatusError) Error() string { return e.detail }

// StatusWord returns the status. A node tests for this method to distinguish the card's refusal from a lost response.
func (e *unknownStatusError) StatusWord() uint16 { return uint16(e.word) }
