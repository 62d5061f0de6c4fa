package smartcard

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// status is a status word.
type status uint16

const (
	statusOK             status = 0x9000
	statusMore           status = 0x6100 // plus the number of bytes
	statusEndOfFile      status = 0x6282 // a file ended early
	statusPublicKeyAuth  status = 0x6300 // to VERIFY: public keys authenticate, in addition to the PIN
	statusTries          status = 0x63C0 // plus the number of tries
	statusWrongLength    status = 0x6C00 // plus the right length
	statusLength         status = 0x6700
	statusLoginRequired  status = 0x6982
	statusBlocked        status = 0x6983
	statusInvalid        status = 0x6984 // a transport PIN; data of another DKEK; a key without uses left
	statusConditions     status = 0x6985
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

// tries returns the count of 63Cx; ok is false for any other status.
func (s status) tries() (left int, ok bool) { return int(s & 0x0F), s&0xFFF0 == statusTries }

// sendFunc is the type of ask and plain, which send a command.
type sendFunc func(ctx context.Context, op string, a apdu) ([]byte, status, error)

// sendOnce sends a command without repeating it.
func (d *Device) sendOnce(ctx context.Context, op string, a apdu) ([]byte, status, error) {
	data, word, err := d.exchange(ctx, a)
	if err != nil {
		return nil, 0, d.handleExchangeError(ctx, op, a, err)
	}
	return data, word, nil
}

// handleExchangeError returns the error for a command without an answer. Usually, the card is selected
// again before the next command. That is not necessary if the caller's context ended during a
// command that changes nothing: the next Transmit reports whether the card lost its state
// meanwhile.
func (d *Device) handleExchangeError(ctx context.Context, op string, a apdu, err error) error {
	var long tooLongError
	if errors.As(err, &long) {
		return d.fail(op, hsm.ErrTooLarge, long.Error())
	}
	if ctx.Err() == nil {
		d.needsReselect = true
		return d.outcomeUnknown(op, err)
	}
	d.needsReselect = d.needsReselect || !isContextError(err) || !a.readOnly
	return ctx.Err()
}

// isContextError reports whether an error only says that a context has ended.
func isContextError(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}

// sendWithRetry sends a command. If the card had lost its state and did not execute the command, ask
// sends it once more. That happens after a reset, a SELECT by another program, or a logout. A
// card that is full gets the command once more after it has collected what was deleted.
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
	stateLost := errors.Is(err, ErrReset)
	if err == nil {
		stateLost = word == statusBadInstruction && !a.mayBeUnsupported || word == statusBadClass || word == statusLoginRequired && d.pins.user != nil
	}
	if stateLost {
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
		if err := d.readFreeMemory(ctx, op); err != nil {
			return nil, 0, err
		}
		d.memory.known = false // the command will use some of it
		return d.sendOnce(ctx, op, a)
	}
	return data, word, nil
}

// checkKeyCreation refuses a command that makes a key if the key would have no backup. Another program
// may have initialised the card since the last check.
func (d *Device) checkKeyCreation(ctx context.Context, op string, a apdu) error {
	if !a.createsKey || d.dkekComplete {
		return nil
	}
	return d.checkDKEKComplete(ctx, op)
}

// execute is ask for a command whose only good answer is 9000.
func (d *Device) execute(ctx context.Context, op string, a apdu) ([]byte, error) {
	data, word, err := d.sendWithRetry(ctx, op, a)
	if err != nil {
		return nil, err
	}
	if word == statusInvalid && a.readOnly {
		return nil, d.fail(op, errConditions, "the key's use counter has run out: the program that made the key has set it")
	}
	return data, d.statusError(op, word)
}

// errConditions is for a command that the card may support but refuses in its current state. So
// it does not prove a limit of the card.
var errConditions = fmt.Errorf("%w: %w", hsm.ErrUnsupported, hsm.ErrWrongState)

// statusError returns the error for a status that means the same for all commands, or nil for 9000.
// If the status does not say whether the command was executed, the error is not an *hsm.Error.
func (d *Device) statusError(op string, word status) error { return d.statusErrorFor(op, "", word) }

// statusErrorFor is refusal for a command about a named thing, such as a file.
func (d *Device) statusErrorFor(op, what string, word status) error {
	if what != "" {
		what += ": "
	}
	what += "the card answered with " + word.String()
	cause := error(nil)
	switch word {
	case statusOK:
		return nil
	case statusLoginRequired:
		d.pins.dropLogin()
		cause = hsm.ErrNotLoggedIn
	case statusBlocked:
		cause = hsm.ErrPINBlocked
	case statusLength, statusBadData, statusBadParameters:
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
		return d.outcomeUnknown(op, errors.New(what))
	}
	return d.fail(op, cause, what)
}
