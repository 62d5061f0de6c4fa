package device

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

var (
	// ErrPINRejected: the device rejected this PIN before, so it was not sent again.
	ErrPINRejected = errors.New("node: the device rejected this PIN before, so it was not sent again: " +
		"enter the right one (device enter pin), or set a new one (device pin unblock)")
	// ErrPINLastTry: one more wrong PIN would block the device, so none was sent.
	ErrPINLastTry = errors.New("node: only one try is left before the device blocks its PIN, so none was sent: unblock it with the SO-PIN (device pin unblock)")
	// ErrNoPIN: the device wants a PIN and there is none.
	ErrNoPIN = errors.New("node: the device wants a PIN and none is known: enter it, or give the device's URI a pin-source")
	// ErrPINDerived: the PIN is derived from what seals the device. Another PIN was not set,
	// because the node could not find it at its next start.
	ErrPINDerived = errors.New("node: the device's PIN follows from its seal secret, so another one was not set: the node would not have it at its next start")
)

// IsPINError reports whether err is about the PIN, such as one that is missing, wrong or blocked.
func IsPINError(err error) bool {
	for _, pinErr := range []error{
		ErrPINRejected, ErrPINLastTry, ErrNoPIN, hsm.ErrNoSecret, hsm.ErrPINBlocked, hsm.ErrNotLoggedIn, hsm.ErrBadPINFormat, hsm.ErrDefaultPIN,
	} {
		if errors.Is(err, pinErr) {
			return true
		}
	}
	var wrong *hsm.PINError
	return errors.As(err, &wrong)
}

// RedactPINPath returns the error as the log and the node's health may show it. If a PIN could not
// be read, the path is left out: somebody may have put the PIN itself in its place.
func RedactPINPath(err error) error {
	var path *fs.PathError
	if !errors.Is(err, hsm.ErrNoSecret) || !errors.As(err, &path) {
		return err
	}
	var pin *pinSourceError
	if errors.As(err, &pin) {
		return fmt.Errorf("%w: the %s cannot be read: %w", hsm.ErrNoSecret, pin.name, path.Err)
	}
	return fmt.Errorf("%w: %w", hsm.ErrNoSecret, path.Err)
}

// pinSourceError is the error of a PIN's source.
type pinSourceError struct {
	name string
	error
}

func (u *pinSourceError) Unwrap() error { return u.error }

// readPIN reads a PIN from the source in the device's URI.
func readPIN(ctx context.Context, source hsm.Source, name string) (*hsm.Secret, error) {
	pin, err := source(ctx)
	if err != nil {
		return nil, &pinSourceError{name, err}
	}
	return pin, nil
}

// Login logs in to the device, unless it is logged in already. It sends the PIN at most once.
func (d *Device) Login(ctx context.Context) error {
	if err := d.loginLock.Take(ctx); err != nil {
		return err
	}
	defer d.loginLock.Give()
	if info, err := d.token.Info(ctx); err == nil && info.LoggedIn {
		return nil
	}
	pin, err := d.fetchPIN(ctx)
	if err != nil {
		return operr.Wrap(err, "log in to the device")
	}
	defer pin.Wipe()
	if err := d.rejectedPINs.SendIfSafe(ctx, d.token, UserPINKind, pin, func() error { return d.token.Login(ctx, pin) }); err != nil {
		return operr.Wrap(err, "log in to the device")
	}
	return nil
}

// fetchPIN returns the PIN that a person entered, or else the PIN from the configured source. The
// caller wipes it.
func (d *Device) fetchPIN(ctx context.Context) (*hsm.Secret, error) {
	if entered := d.enteredPIN.Load(); entered != nil {
		return entered.Clone(), nil
	}
	if d.token.PIN == nil {
		return nil, ErrNoPIN
	}
	return readPIN(ctx, d.token.PIN, "PIN")
}

// sendPINAndProbe sends one PIN by calling send, if that is safe, and calls then after success. One call
// runs at a time. A device that was locked is in use again when sendPINAndProbe returns.
func (d *Device) sendPINAndProbe(ctx context.Context, what string, kind PINKind, pin *hsm.Secret, send, then func() error) error {
	if err := d.loginLock.Take(ctx); err != nil {
		return err
	}
	if err := d.rejectedPINs.SendIfSafe(ctx, d.token, kind, pin, send); err != nil {
		d.loginLock.Give()
		return operr.Wrap(err, "%s", what)
	}
	err := then()
	d.loginLock.Give()  // Look may have to log in
	_, _ = d.Probe(ctx) // the health shows its error
	return err
}

// EnterPIN logs in with a PIN that a person gives, and keeps it for the next login.
func (d *Device) EnterPIN(ctx context.Context, pin *hsm.Secret) error {
	return d.sendPINAndProbe(ctx, "enter PIN", UserPINKind, pin,
		func() error { return d.token.Login(ctx, pin) },
		func() error {
			d.enteredPIN.Swap(pin.Clone()).Wipe()
			d.RequestProbe()
			return nil
		})
}

// ChangePIN changes the user PIN. It refuses if the PIN is derived from the seal secret.
func (d *Device) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	if d.token.PINDerived {
		return operr.Wrap(ErrPINDerived, "change PIN")
	}
	return d.sendPINAndProbe(ctx, "change PIN", UserPINKind, old,
		func() error { return d.token.ChangePIN(ctx, old, new) },
		func() error { return d.recordPINChange(ctx, new, old) })
}

// UnblockPIN sets a new PIN with the SO-PIN. If one of them is nil, it is read from its source.
func (d *Device) UnblockPIN(ctx context.Context, soPIN, new *hsm.Secret) error {
	const what = "unblock PIN"
	if new != nil && d.token.PINDerived {
		return operr.Wrap(ErrPINDerived, what)
	}
	fetched := new == nil
	if fetched {
		var err error
		if new, err = d.readConfiguredPIN(ctx); err != nil {
			return operr.Wrap(err, what)
		}
		defer new.Wipe()
	}
	if soPIN == nil {
		var err error
		if soPIN, err = d.fetchSOPIN(ctx); err != nil {
			return operr.Wrap(err, what)
		}
		defer soPIN.Wipe()
	}
	return d.sendPINAndProbe(ctx, what, SOPINKind, soPIN,
		func() error {
			err := d.token.UnblockPIN(ctx, soPIN, new)
			d.recordSOPINResult(err)
			return err
		},
		func() error {
			err := d.recordPINChange(ctx, new, nil)
			if fetched { // do not keep it: it may change at its source, for example by a reseal
				d.enteredPIN.Swap(nil).Wipe()
			}
			return err
		})
}

// readConfiguredPIN returns the PIN from the configured source, which every start uses, even if a person
// has entered another one.
func (d *Device) readConfiguredPIN(ctx context.Context) (*hsm.Secret, error) {
	if d.token.PIN == nil {
		return nil, &api.Error{
			Code:    api.CodeBadRequest,
			Message: "the new PIN is needed: the device's URI has no pin-source",
			Hint:    "nodectl device pin unblock --new-source prompt",
		}
	}
	return readPIN(ctx, d.token.PIN, "PIN")
}

// recordPINChange remembers a new PIN and records the old one as rejected. Otherwise a source that still
// gives the old PIN would cost a try at every login.
func (d *Device) recordPINChange(ctx context.Context, new, old *hsm.Secret) error {
	d.enteredPIN.Swap(new.Clone()).Wipe()
	d.RequestProbe()
	err := d.rejectedPINs.clearKind(UserPINKind)
	if info, infoErr := d.token.Info(ctx); infoErr == nil && old != nil && !old.Equal(new) {
		hash, hashErr := d.rejectedPINs.newAttempt(UserPINKind, info.Serial, old)
		if hashErr == nil {
			hashErr = d.rejectedPINs.recordRejected(hash)
		}
		err = errors.Join(err, hashErr)
	}
	if err != nil {
		return operr.Wrap(err, "the PIN is changed, but the file %q could not be updated", rejectedPINsFile)
	}
	return nil
}
