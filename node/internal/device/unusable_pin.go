package device

import (
	"context"
	"errors"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// An UnusablePINError reports that a device cannot be initialised until an operator supplies or
// corrects its user PIN or its SO-PIN.
//
// Initialising a device normally takes the SO-PIN and sets a new user PIN. The exception is a
// PKCS #11 token that its owner has initialised: it needs no SO-PIN, and keeps the user PIN that it
// has.
type UnusablePINError struct {
	kind     PINKind // which of the two PINs is unusable
	keepsPIN bool    // the device keeps its existing user PIN
	err      error   // the cause
}

// CheckInitPINs checks the PINs with which device would be initialised, and returns an
// [UnusablePINError] if one cannot be read or is not acceptable, for example malformed.
//
// The device verifies only one of them: normally the SO-PIN, or the user PIN if it keeps that. The error
// is also an UnusablePINError if that PIN was rejected before or has too few tries left.
//
// It sends neither PIN to the device, because a wrong SO-PIN can permanently use up one of the
// device's tries. A nil result therefore does not mean that the PINs are correct.
func (r *RejectedPINs) CheckInitPINs(ctx context.Context, device hsm.Device, pinSource, soPINSource hsm.Source) error {
	pin, err := pinSource(ctx)
	defer pin.Wipe()
	if err != nil {
		return &UnusablePINError{kind: UserPINKind, keepsPIN: !hsm.NeedsSOPIN(device), err: err}
	}
	formatErr := hsm.CheckPIN(device, pin)
	keepsPIN := !hsm.NeedsSOPIN(device)
	unusable := func(kind PINKind, cause error) error {
		return &UnusablePINError{kind: kind, keepsPIN: keepsPIN, err: cause}
	}
	if formatErr != nil {
		return unusable(UserPINKind, formatErr)
	}
	if keepsPIN {
		// The device will verify the user PIN instead of an SO-PIN.
		if _, err = r.checkMaySend(ctx, device, UserPINKind, pin); IsPINError(err) {
			return unusable(UserPINKind, err)
		}
		return err
	}

	soPIN, err := soPINSource(ctx)
	defer soPIN.Wipe()
	if err != nil {
		return unusable(SOPINKind, err)
	}
	if err := hsm.CheckSOPIN(device, soPIN); err != nil {
		return unusable(SOPINKind, err)
	}
	if _, err = r.checkMaySend(ctx, device, SOPINKind, soPIN); IsPINError(err) {
		return unusable(SOPINKind, err)
	}
	return err
}

// Unwrap returns the cause of the error.
func (e *UnusablePINError) Unwrap() error { return e.err }

// Error describes the problem as a clause in which "it" refers to the device. Callers put it after
// a mention of the device.
func (e *UnusablePINError) Error() string {
	name := "new PIN"
	switch {
	case e.kind == SOPINKind:
		name = "SO-PIN"
	case e.keepsPIN:
		name = "PIN"
	}

	var neededErr soPINNeededError
	switch {
	case errors.As(e.err, &neededErr):
		return "it rejected the SO-PIN that was entered (" + neededErr.rejection + ")"
	case errors.Is(e.err, ErrNoPIN), errors.Is(e.err, ErrNoSOPIN):
		return "its " + name + " is needed"
	case errors.Is(e.err, hsm.ErrBadPINFormat):
		return "its " + name + " does not fit: " +
			strings.TrimPrefix(hints.Explain(e.err), hsm.ErrBadPINFormat.Error()+": ")
	case errors.Is(e.err, hsm.ErrDefaultPIN):
		return "its " + name + " is the one in the manuals, which everybody knows"
	case errors.Is(e.err, ErrPINRejected):
		return "it rejected this " + name + " before"
	case e.hasTooFewTries():
		return "its " + name + " has too few tries left"
	}

	// Typically, the PIN's source failed, and its error may quote a file path. An operator may have
	// configured the PIN itself in place of that path by mistake. This message can end up in the
	// replicated log, so it omits the error's text and includes only the errno.
	message := "its " + name + " cannot be read"
	var errno syscall.Errno
	if errors.As(e.err, &errno) {
		message += ": " + errno.Error()
	}
	return message
}

// hasTooFewTries reports whether the PIN is blocked, or would be after one more wrong attempt.
func (e *UnusablePINError) hasTooFewTries() bool {
	return errors.Is(e.err, ErrPINLastTry) || errors.Is(e.err, hsm.ErrPINBlocked)
}

// Hint returns advice on how to fix the problem. It applies to a node's own device, not to a scratch
// device.
func (e *UnusablePINError) Hint() string {
	switch {
	case e.keepsPIN:
		return "put the PIN that its owner has set where the pin-source of its URI points"
	case e.kind == UserPINKind:
		return "put a new PIN where the pin-source of its URI points"

	// The remaining cases concern the SO-PIN.
	case e.hasTooFewTries():
		return "take another device"
	case errors.Is(e.err, hsm.ErrDefaultPIN):
		return hints.For(cause.SOPINIsDefault)
	}
	return hints.For(cause.SOPINUnusable)
}
