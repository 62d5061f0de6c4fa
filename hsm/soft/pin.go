package soft

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// The user PIN and the SO-PIN each have a counter of remaining tries, and are blocked when it reaches zero.
// Verifying either takes three steps: persist the state with one try deducted, compare the PIN, and, if the
// PIN is correct, refund the try by persisting the state again. The attempt methods perform the first two
// steps. Their callers perform the third, together with their own changes to the state.

// persistState appends s to the log, makes it the device's state, and syncs. An [*hsm.Error] means that the
// state is unchanged. The caller must hold d.stateChangeMu.
func (d *Device) persistState(op string, s state) error {
	if err := d.appendState(op, s); err != nil {
		return err
	}
	return d.sync(context.Background(), op)
}

// appendState is like persistState, but does not sync.
func (d *Device) appendState(op string, s state) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return d.opError(op, hsm.ErrGone, "")
	}
	record := s.encode()
	_, err := d.appendLocked(record)
	secret.Wipe(record)
	if err != nil {
		return d.opError(op, hsm.ErrStorage, err.Error())
	}
	if err := d.setStateLocked(s); err != nil {
		return d.opError(op, hsm.ErrStorage, err.Error())
	}
	d.maybeCompactLocked()
	return nil
}

// initialisedState returns a copy of the state, or an error if the device is closed or blank. The caller
// must hold d.stateChangeMu, so that the copy does not become stale.
func (d *Device) initialisedState(ctx context.Context, op string) (state, error) {
	if err := ctx.Err(); err != nil {
		return state{}, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if err := d.checkInitialisedLocked(op); err != nil {
		return state{}, err
	}
	return d.state, nil
}

func (d *Device) setLoggedIn(in bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.loggedIn = in
}

// isValidPINLength reports whether a user PIN has a permitted length.
func (d *Device) isValidPINLength(pin *secret.Bytes) bool {
	return pin.Len() >= hsm.MinPIN && pin.Len() <= d.maxPIN
}

// pinFormatError returns the error for a user PIN of invalid length.
func (d *Device) pinFormatError(op string) error {
	return d.opError(op, hsm.ErrBadPINFormat, fmt.Sprintf("a PIN has %d to %d characters", hsm.MinPIN, d.maxPIN))
}

// soPINFormatError returns the error for a malformed SO-PIN.
func (d *Device) soPINFormatError(op string) error {
	return d.opError(op, hsm.ErrBadPINFormat, "an SO-PIN has 16 hexadecimal digits")
}

// attemptPIN verifies the user PIN, and logs out if it is wrong. It persists the decremented try counter
// before the comparison, so that killing the process cannot yield a free guess. Even for a correct PIN,
// the returned state has the try deducted. The caller must hold d.stateChangeMu.
func (d *Device) attemptPIN(op string, s state, pin *secret.Bytes) (state, error) {
	validLength := slices.ContainsFunc(pinVariants(pin), d.isValidPINLength)
	return d.attemptPINFunc(op, s, validLength,
		func(s state) bool { return slices.ContainsFunc(pinVariants(pin), s.isPIN) })
}

// pinVariants returns pin followed by its [secret.Alternatives], which are other readings of the same PIN
// file. A PIN that the first release set may include the file's white space or byte-order mark.
func pinVariants(pin *secret.Bytes) []*secret.Bytes {
	return append([]*secret.Bytes{pin}, secret.Alternatives(pin)...)
}

// attemptPINFunc is like attemptPIN, but compares the PIN by calling matches, at most once. If
// validLength is false, it fails without consuming a try.
func (d *Device) attemptPINFunc(op string, s state, validLength bool, matches func(state) bool) (state, error) {
	if s.triesLeft == 0 {
		return s, d.opError(op, hsm.ErrPINBlocked, "")
	}
	if !validLength {
		return s, d.pinFormatError(op)
	}

	s.triesLeft--
	if err := d.persistState(op, s); err != nil {
		return s, d.opError(op, hsm.ErrStorage, "cannot save the try counter, so the PIN was not checked: "+err.Error())
	}
	if !matches(s) {
		d.setLoggedIn(false)
		return s, d.opError(op, &hsm.PINError{Left: s.triesLeft}, "")
	}
	return s, nil
}

// attemptSOPIN verifies the SO-PIN. Like attemptPIN, it persists the try before the comparison. If the
// SO-PIN is correct, it returns s unchanged, and the caller refunds the try by persisting that counter.
// Wrong tries are never refunded, so 15 of them block the SO-PIN permanently. The caller must hold
// d.stateChangeMu.
func (d *Device) attemptSOPIN(op string, s state, soPIN *secret.Bytes) (state, error) {
	if s.soTriesLeft == 0 {
		return s, d.opError(op, hsm.ErrSOPINBlocked, "")
	}
	decoded := hsm.SOPINBytes(soPIN)
	if decoded == nil {
		return s, d.soPINFormatError(op)
	}
	defer decoded.Wipe()

	spent := s
	spent.soTriesLeft--
	if err := d.persistState(op, spent); err != nil {
		return s, d.opError(op, hsm.ErrStorage,
			"cannot save the try counter, so the SO-PIN was not checked: "+err.Error())
	}
	if !s.isSOPIN(decoded) {
		return spent, d.opError(op, &hsm.PINError{SO: true, Left: spent.soTriesLeft}, "")
	}
	return s, nil
}

// Login verifies the user PIN and logs in. A correct PIN resets the try counter. A wrong PIN consumes a
// try and logs out, except that a PIN of invalid length is rejected without either effect.
func (d *Device) Login(ctx context.Context, pin *hsm.Secret) error {
	const op = "login"
	d.stateChangeMu.Lock()
	defer d.stateChangeMu.Unlock()
	s, err := d.initialisedState(ctx, op)
	if err != nil {
		return err
	}
	if s, err = d.attemptPIN(op, s, pin); err != nil {
		return err
	}
	s.triesLeft = s.triesLimit
	if err := d.persistState(op, s); err != nil {
		return d.opError(op, hsm.ErrStorage, err.Error())
	}
	d.setLoggedIn(true)
	return nil
}

// Tries returns the remaining and maximum tries of the user PIN and the SO-PIN. It does not require a login.
func (d *Device) Tries(ctx context.Context) (hsm.PINTries, error) {
	if err := ctx.Err(); err != nil {
		return hsm.PINTries{}, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.closed {
		return hsm.PINTries{}, d.opError("tries", hsm.ErrGone, "")
	}
	return hsm.PINTries{User: d.state.triesLeft, SO: d.state.soTriesLeft,
		UserMax: d.state.triesLimit, SOMax: soTriesLimit}, nil
}

// ChangePIN replaces the user PIN. A successful change does not affect the login. A wrong old PIN has the
// same effects as in [Device.Login].
func (d *Device) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change PIN"
	d.stateChangeMu.Lock()
	defer d.stateChangeMu.Unlock()
	return d.setPIN(ctx, op, new, func(s state) (state, error) { return d.attemptPIN(op, s, old) })
}

// UnblockPIN verifies the SO-PIN, sets a new user PIN, resets its try counter, and logs out.
func (d *Device) UnblockPIN(ctx context.Context, soPIN, new *hsm.Secret) error {
	const op = "unblock PIN"
	d.stateChangeMu.Lock()
	defer d.stateChangeMu.Unlock()
	if err := d.setPIN(ctx, op, new, func(s state) (state, error) { return d.attemptSOPIN(op, s, soPIN) }); err != nil {
		return err
	}
	d.setLoggedIn(false)
	return nil
}

// ChangeSOPIN replaces the SO-PIN. A wrong old SO-PIN permanently consumes one try.
func (d *Device) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	return d.Firmware().ChangeSOPIN(ctx, old, new)
}

// Peek lists the keys in slot order. Unlike [Device.List], it does not require a login.
func (d *Device) Peek(ctx context.Context) ([]hsm.Object, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.closed {
		return nil, d.opError("peek", hsm.ErrGone, "")
	}
	return d.decodeObjects(d.metadata, d.spansLocked())
}

// setPIN persists a new user PIN and resets its try counter, after authenticate has verified the old PIN
// or the SO-PIN. The caller must hold d.stateChangeMu.
func (d *Device) setPIN(ctx context.Context, op string, new *hsm.Secret,
	authenticate func(state) (state, error)) error {
	s, err := d.initialisedState(ctx, op)
	if err != nil {
		return err
	}
	if !d.isValidPINLength(new) {
		return d.pinFormatError(op)
	}
	if s, err = authenticate(s); err != nil {
		return err
	}
	s.pinHash, s.triesLeft = s.hashPIN(userPINDomain, new), s.triesLimit
	return d.persistState(op, s)
}
