package device

import (
	"context"
	"errors"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/hsm"
)

// UnusablePINError is a PIN with which a device could not be initialised.
type UnusablePINError struct {
	kind     PINKind // UserPINKind: the PIN that the device would be given
	keepsPIN bool    // the device has this PIN already, and keeps it
	err      error
}

// CheckInitPINs checks the PINs with which a device would be initialised, and sends none: a wrong
// SO-PIN costs a try for the life of the device. It returns an [UnusablePINError] if a person must
// correct one. Only sending the SO-PIN would show whether it is the right one.
func (r *RejectedPINs) CheckInitPINs(ctx context.Context, device hsm.Device, pin, soPIN hsm.Source) error {
	next, err := pin(ctx)
	defer next.Wipe()
	if err == nil {
		err = hsm.CheckPIN(device, next)
	}
	kept := !hsm.NeedsSOPIN(device)
	if err != nil {
		return &UnusablePINError{UserPINKind, kept, err}
	}
	if kept {
		if _, err = r.checkMaySend(ctx, device, UserPINKind, next); IsPINError(err) {
			return &UnusablePINError{UserPINKind, kept, err}
		}
		return err
	}
	so, err := soPIN(ctx)
	defer so.Wipe()
	if err == nil {
		err = hsm.CheckSOPIN(device, so)
	}
	if err != nil {
		return &UnusablePINError{SOPINKind, kept, err}
	}
	if _, err = r.checkMaySend(ctx, device, SOPINKind, so); IsPINError(err) {
		return &UnusablePINError{SOPINKind, kept, err}
	}
	return err
}

func (u *UnusablePINError) Unwrap() error { return u.err }

func (u *UnusablePINError) Error() string {
	name := "new PIN"
	switch {
	case u.kind == SOPINKind:
		name = "SO-PIN"
	case u.keepsPIN:
		name = "PIN"
	}
	var again soPINNeededError
	switch {
	case errors.As(u.err, &again):
		return "it rejected the SO-PIN that was entered (" + again.rejection + ")"
	case errors.Is(u.err, ErrNoPIN), errors.Is(u.err, ErrNoSOPIN):
		return "its " + name + " is needed"
	case errors.Is(u.err, hsm.ErrBadPINFormat):
		return "its " + name + " does not fit: " + strings.TrimPrefix(u.err.Error(), hsm.ErrBadPINFormat.Error()+": ")
	case errors.Is(u.err, hsm.ErrDefaultPIN):
		return "its " + name + " is the one in the manuals, which everybody knows"
	case errors.Is(u.err, ErrPINRejected):
		return "it rejected this " + name + " before"
	case u.hasTooFewTries():
		return "its " + name + " has too few tries left"
	}
	// The error of the source may quote its path. Somebody may have put the PIN itself there, and
	// this text goes into the log of the cluster.
	text := "its " + name + " cannot be read"
	var cause syscall.Errno
	if errors.As(u.err, &cause) {
		text += ": " + cause.Error()
	}
	return text
}

func (u *UnusablePINError) hasTooFewTries() bool {
	return errors.Is(u.err, ErrPINLastTry) || errors.Is(u.err, hsm.ErrPINBlocked)
}

// Hint says what to do about the PIN of a node's own device.
func (u *UnusablePINError) Hint() string {
	switch {
	case u.keepsPIN:
		return "put the PIN that its owner has set where the pin-source of its URI points"
	case u.kind == UserPINKind:
		return "put a new PIN where the pin-source of its URI points"
	case u.hasTooFewTries():
		return "take another device"
	case errors.Is(u.err, hsm.ErrDefaultPIN):
		return "a blank device takes another one: on that node, nodectl device enter so-pin; " +
			"for any other device, stop the node, then nodectl device pin change --so --device URI"
	}
	return "on that node, nodectl device enter so-pin"
}
