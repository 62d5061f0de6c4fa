package device

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// This file logs in to the device and manages its user PIN. The PIN normally comes from the source
// that is configured in the device's URI (pin-source), but an operator can also enter it. A device
// blocks its PIN after a few wrong tries, so each PIN that the device has to check is sent through
// [RejectedPINs.SendIfSafe].
//
// The seal secret is the secret under which the node encrypts sensitive data on its disk. A device's PIN
// can be derived from that secret, in which case an operator cannot choose another PIN.

var (
	// ErrPINRejected indicates that a PIN was not sent because it counts as wrong: the device has
	// rejected it or may have, or it was replaced by [Device.ChangePIN].
	ErrPINRejected = errors.New("node: the device rejected this PIN before, so it was not sent again: " +
		hints.For(cause.PINRejectedBefore))

	// ErrPINLastTry indicates that a PIN was not sent because one more wrong PIN would block the
	// device.
	ErrPINLastTry = errors.New("node: the PIN was not sent, because only one try is left before the device locks: " +
		hints.For(cause.PINHasOneTry))

	// ErrNoPIN indicates that a PIN is required, but none was entered and no source is configured.
	ErrNoPIN = errors.New("node: the device requires a PIN: " + hints.For(cause.PINNotEntered))

	// ErrPINDerived indicates that a new PIN was refused because the device's PIN is derived from the
	// seal secret. After a restart, the node would derive the old PIN again and be unable to log in.
	ErrPINDerived = errors.New("node: the device's PIN is derived from the seal secret and cannot be changed: " +
		"the node would not know the new PIN after a restart")
)

// IsPINError reports whether err concerns a PIN, for example one that is missing, wrong or blocked.
// It returns false for [ErrNoSOPIN] and [ErrPINDerived].
func IsPINError(err error) bool {
	for _, target := range []error{
		ErrPINRejected, ErrPINLastTry, ErrNoPIN,
		hsm.ErrNoSecret, hsm.ErrPINBlocked, hsm.ErrNotLoggedIn, hsm.ErrBadPINFormat, hsm.ErrDefaultPIN,
	} {
		if errors.Is(err, target) {
			return true
		}
	}
	var wrongPINErr *hsm.PINError
	return errors.As(err, &wrongPINErr)
}

// RedactPINPath returns a form of err that is safe to log or display. If err wraps both
// [hsm.ErrNoSecret] and an [fs.PathError], the result omits the path, because the user may have
// configured the PIN itself in place of the path. Other errors are returned unchanged.
func RedactPINPath(err error) error {
	var pathErr *fs.PathError
	if !errors.Is(err, hsm.ErrNoSecret) || !errors.As(err, &pathErr) {
		return err
	}
	var sourceErr *pinSourceError
	if errors.As(err, &sourceErr) {
		return fmt.Errorf("%w: the %s cannot be read: %w", hsm.ErrNoSecret, sourceErr.name, pathErr.Err)
	}
	return fmt.Errorf("%w: %w", hsm.ErrNoSecret, pathErr.Err)
}

// A pinSourceError is a failure to read a PIN from its source. It lets RedactPINPath name the PIN.
type pinSourceError struct {
	name string // "PIN" or "SO-PIN"
	error
}

func (e *pinSourceError) Unwrap() error { return e.error }

// readPIN reads a PIN from source. On failure it returns a [pinSourceError] with the given name.
func readPIN(ctx context.Context, source hsm.Source, name string) (*hsm.Secret, error) {
	pin, err := source(ctx)
	if err != nil {
		return nil, &pinSourceError{name, err}
	}
	return pin, nil
}

// Login logs in to the device, unless it is already logged in. It does not retry a failed login.
func (d *Device) Login(ctx context.Context) error {
	if err := d.loginLock.Acquire(ctx); err != nil {
		return err
	}
	defer d.loginLock.Release()
	if info, err := d.token.Info(ctx); err == nil && info.LoggedIn {
		return nil
	}

	pin, err := d.fetchPIN(ctx)
	if err != nil {
		return operr.Wrap(err, "log in to the device")
	}
	defer pin.Wipe()
	send := func() error { return d.token.Login(ctx, pin) }
	sendIfSafe := func() error { return d.rejectedPINs.SendIfSafe(ctx, d.token, UserPINKind, pin, send) }
	if err := d.limitWritesIf(ctx, loginTask, sendIfSafe, isRefusal); err != nil {
		return operr.Wrap(err, "log in to the device")
	}
	return nil
}

// fetchPIN returns a copy of d.enteredPIN or, if that is nil, the PIN from the configured source.
// The caller must wipe the result.
func (d *Device) fetchPIN(ctx context.Context) (*hsm.Secret, error) {
	if entered := d.enteredPIN.Load(); entered != nil {
		return entered.Clone(), nil
	}
	if d.token.PIN == nil {
		return nil, ErrNoPIN
	}
	return readPIN(ctx, d.token.PIN, "PIN")
}

// MatchesEnteredPIN compares pin with the PIN that was last entered or set, which the device has accepted. known is
// false if the node has no such PIN. The device is not contacted.
func (d *Device) MatchesEnteredPIN(pin *hsm.Secret) (matches, known bool) {
	entered := d.enteredPIN.Load()
	if entered == nil {
		return false, false
	}
	return entered.Equal(pin), true
}

// replaceEnteredPIN stores pin for later logins, and wipes the PIN that was stored before, if any. It
// takes ownership of pin. If pin is nil, later logins use the configured source.
func (d *Device) replaceEnteredPIN(pin *hsm.Secret) {
	previous := d.enteredPIN.Swap(pin)
	previous.Wipe()
}

// sendPINAndProbe calls send, which sends pin to the device, if [RejectedPINs.SendIfSafe] allows it. If
// send succeeds, sendPINAndProbe calls onSuccess. Both callbacks run with d.loginLock held. action names
// the operation in errors.
//
// After a successful send it also probes the device, which refreshes the cached [Health]. A device that
// was unusable for lack of a PIN is therefore usable as soon as the call returns.
func (d *Device) sendPINAndProbe(
	ctx context.Context, action string, kind PINKind, pin *hsm.Secret, send, onSuccess func() error,
) error {
	if err := d.loginLock.Acquire(ctx); err != nil {
		return err
	}
	if err := d.rejectedPINs.SendIfSafe(ctx, d.token, kind, pin, send); err != nil {
		d.loginLock.Release()
		return operr.Wrap(err, "%s", action)
	}
	err := onSuccess()
	d.loginLock.Release() // release it first, because Probe may need to log in
	_, _ = d.Probe(ctx)   // a failure of the device is recorded in its Health
	return err
}

// EnterPIN logs in with a PIN that an operator has entered. On success, it retains a copy in memory,
// which later logins use instead of the configured source.
func (d *Device) EnterPIN(ctx context.Context, pin *hsm.Secret) error {
	send := func() error { return d.token.Login(ctx, pin) }
	onSuccess := func() error {
		d.replaceEnteredPIN(pin.Clone())
		d.RequestProbe()
		return nil
	}
	return d.sendPINAndProbe(ctx, "enter PIN", UserPINKind, pin, send, onSuccess)
}

// ChangePIN changes the user PIN. It fails with [ErrPINDerived] if the PIN is derived from the seal
// secret.
func (d *Device) ChangePIN(ctx context.Context, oldPIN, newPIN *hsm.Secret) error {
	if d.token.PINDerived {
		return operr.Wrap(ErrPINDerived, "change PIN")
	}
	send := func() error { return d.token.ChangePIN(ctx, oldPIN, newPIN) }
	onSuccess := func() error { return d.recordPINChange(ctx, newPIN, oldPIN) }
	return d.sendPINAndProbe(ctx, "change PIN", UserPINKind, oldPIN, send, onSuccess)
}

// UnblockPIN uses the SO-PIN to set a new user PIN. If soPIN is nil, it uses the SO-PIN that was
// entered, or else the configured one. If newPIN is nil, it sets the configured PIN, which is the
// only choice for a device whose PIN is derived from the seal secret.
func (d *Device) UnblockPIN(ctx context.Context, soPIN, newPIN *hsm.Secret) error {
	const action = "unblock PIN"
	if newPIN != nil && d.token.PINDerived {
		return operr.Wrap(ErrPINDerived, action)
	}
	useConfiguredPIN := newPIN == nil
	if useConfiguredPIN {
		var err error
		if newPIN, err = d.readConfiguredPIN(ctx); err != nil {
			return operr.Wrap(err, action)
		}
		defer newPIN.Wipe()
	}
	if soPIN == nil {
		var err error
		if soPIN, err = d.fetchSOPIN(ctx); err != nil {
			return operr.Wrap(err, action)
		}
		defer soPIN.Wipe()
	}

	send := func() error {
		err := d.token.UnblockPIN(ctx, soPIN, newPIN)
		d.recordSOPINResult(err)
		return err
	}
	onSuccess := func() error {
		err := d.recordPINChange(ctx, newPIN, nil /* oldPIN is unknown */)
		if useConfiguredPIN {
			// Discard the copy that recordPINChange retained. It would override the source, whose
			// PIN can change, for example when the seal secret is replaced.
			d.replaceEnteredPIN(nil)
		}
		return err
	}
	return d.sendPINAndProbe(ctx, action, SOPINKind, soPIN, send, onSuccess)
}

// readConfiguredPIN returns the PIN from the configured source, even if another PIN was entered.
// This is the PIN that the node will use after a restart.
func (d *Device) readConfiguredPIN(ctx context.Context) (*hsm.Secret, error) {
	if d.token.PIN == nil {
		return nil, &api.Error{
			Code:    api.CodeBadRequest,
			Message: "a new PIN is required, because the device's URI has no pin-source",
			Hint:    hints.For(cause.NewPINMissing),
		}
	}
	return readPIN(ctx, d.token.PIN, "PIN")
}

// querySerial returns the serial number that the device reports. If the query fails, it falls back to
// [Device.Serial].
func (d *Device) querySerial(ctx context.Context) string {
	if info, err := d.token.Info(ctx); err == nil {
		return info.Serial
	}
	return d.Serial()
}

// recordPINChange retains newPIN for later logins and clears the records of the user PINs that
// this device has rejected.
//
// It then records oldPIN as rejected, if oldPIN is known and differs from newPIN. The configured source
// may still return the old PIN. Without the record, the node would send that PIN after its next restart,
// and lose a try.
func (d *Device) recordPINChange(ctx context.Context, newPIN, oldPIN *hsm.Secret) error {
	d.replaceEnteredPIN(newPIN.Clone())
	d.RequestProbe()

	serial := d.querySerial(ctx)
	err := d.rejectedPINs.clearUserPINs(serial)
	if oldPIN != nil && !oldPIN.Equal(newPIN) {
		recordErr := d.rejectedPINs.recordReplacedUserPIN(serial, oldPIN)
		err = errors.Join(err, recordErr)
	}
	if err != nil {
		return operr.Wrap(err, "the PIN was changed, but the file %q could not be updated "+
			"(make sure that the device's pin-source, if any, has the new PIN before the node restarts)",
			rejectedPINsFile)
	}
	return nil
}
