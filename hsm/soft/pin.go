package soft

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// persist makes s the device's state and makes that durable. An *hsm.Error means that
// nothing changed. Callers hold changing.
func (d *Device) persist(op string, s state) error {
	d.mu.Lock()
	if d.closed {
		d.mu.Unlock()
		return d.fail(op, hsm.ErrGone, "")
	}
	record := s.encode()
	_, err := d.log.append(record)
	secret.Wipe(record)
	if err == nil {
		err = d.takeState(s)
	}
	if err == nil {
		d.compact()
	}
	d.mu.Unlock()
	if err != nil {
		return d.fail(op, hsm.ErrStorage, err.Error())
	}
	return d.sync(context.Background(), op)
}

// present returns the state that a PIN operation starts from. Callers hold changing.
func (d *Device) present(ctx context.Context, op string) (state, error) {
	if err := ctx.Err(); err != nil {
		return state{}, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	switch {
	case d.closed:
		return state{}, d.fail(op, hsm.ErrGone, "")
	case !d.state.initialised:
		return state{}, d.fail(op, hsm.ErrNotInitialised, "")
	}
	return d.state, nil
}

func (d *Device) setLoggedIn(in bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.loggedIn = in
}

// goodPIN reports whether a user PIN has a permitted length.
func (d *Device) goodPIN(pin *secret.Bytes) bool {
	return pin.Len() >= hsm.MinPIN && pin.Len() <= d.maxPIN
}

// badPIN returns the error for a user PIN of another length.
func (d *Device) badPIN(op string) error {
	return d.fail(op, hsm.ErrBadPINFormat, fmt.Sprintf("a PIN has %d to %d characters", hsm.MinPIN, d.maxPIN))
}

// badSOPIN returns the error for an SO-PIN of another form.
func (d *Device) badSOPIN(op string) error {
	return d.fail(op, hsm.ErrBadPINFormat, "an SO-PIN has 16 hexadecimal digits")
}

// spendTry stores a try of the user PIN as spent, then compares the PIN: a kill in
// between cannot give the try back. It returns the state with the try spent.
func (d *Device) spendTry(op string, s state, pin *secret.Bytes) (state, error) {
	good := slices.ContainsFunc(formsOf(pin), d.goodPIN)
	return d.spendTryOf(op, s, good, func(s state) bool { return slices.ContainsFunc(formsOf(pin), s.isPIN) })
}

// formsOf returns a PIN, and the PIN that the first release read in its file: it may have set that.
func formsOf(pin *secret.Bytes) []*secret.Bytes {
	return append([]*secret.Bytes{pin}, secret.Alternatives(pin)...)
}

// spendTryOf is spendTry with another comparison, which it calls once.
func (d *Device) spendTryOf(op string, s state, good bool, right func(state) bool) (state, error) {
	if s.left == 0 {
		return s, d.fail(op, hsm.ErrPINBlocked, "")
	}
	if !good {
		return s, d.badPIN(op)
	}
	s.left--
	if err := d.persist(op, s); err != nil {
		return s, d.fail(op, hsm.ErrStorage, "the try could not be stored, so the PIN was not compared: "+err.Error())
	}
	if !right(s) {
		d.setLoggedIn(false)
		return s, d.fail(op, &hsm.PINError{Left: s.left}, "")
	}
	return s, nil
}

// spendSOTry does the same for the SO-PIN. A right SO-PIN restores only its own try, not
// those of wrong ones: 15 wrong SO-PINs block it permanently.
func (d *Device) spendSOTry(op string, s state, soPIN *secret.Bytes) (state, error) {
	if s.soLeft == 0 {
		return s, d.fail(op, hsm.ErrSOPINBlocked, "")
	}
	bytes := hsm.SOPINBytes(soPIN)
	if bytes == nil {
		return s, d.badSOPIN(op)
	}
	defer bytes.Wipe()
	spent := s
	spent.soLeft--
	if err := d.persist(op, spent); err != nil {
		return s, d.fail(op, hsm.ErrStorage, "the try could not be stored, so the SO-PIN was not compared: "+err.Error())
	}
	if !s.isSOPIN(bytes) {
		return spent, d.fail(op, &hsm.PINError{SO: true, Left: spent.soLeft}, "")
	}
	return s, nil // the caller stores this state, in which the try is not spent
}

// Login compares the user PIN. Each wrong PIN costs a try; a right one restores all tries.
func (d *Device) Login(ctx context.Context, pin *hsm.Secret) error {
	const op = "login"
	d.changing.Lock()
	defer d.changing.Unlock()
	s, err := d.present(ctx, op)
	if err != nil {
		return err
	}
	if s, err = d.spendTry(op, s, pin); err != nil {
		return err
	}
	s.left = s.tries
	if err := d.persist(op, s); err != nil {
		return d.fail(op, hsm.ErrStorage, err.Error())
	}
	d.setLoggedIn(true)
	return nil
}

// Tries returns how many wrong PINs the device still accepts.
func (d *Device) Tries(ctx context.Context) (hsm.PINTries, error) {
	if err := ctx.Err(); err != nil {
		return hsm.PINTries{}, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.closed {
		return hsm.PINTries{}, d.fail("tries", hsm.ErrGone, "")
	}
	return hsm.PINTries{User: d.state.left, SO: d.state.soLeft, UserMax: d.state.tries, SOMax: soTries}, nil
}

// ChangePIN replaces the user PIN; a wrong old PIN costs a try. The login stays.
func (d *Device) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change PIN"
	d.changing.Lock()
	defer d.changing.Unlock()
	return d.setPIN(ctx, op, new, func(s state) (state, error) { return d.spendTry(op, s, old) })
}

// UnblockPIN sets a new user PIN with full tries, and logs out.
func (d *Device) UnblockPIN(ctx context.Context, soPIN, new *hsm.Secret) error {
	const op = "unblock PIN"
	d.changing.Lock()
	defer d.changing.Unlock()
	if err := d.setPIN(ctx, op, new, func(s state) (state, error) { return d.spendSOTry(op, s, soPIN) }); err != nil {
		return err
	}
	d.setLoggedIn(false)
	return nil
}

// ChangeSOPIN replaces the SO-PIN; a wrong old SO-PIN costs a try permanently.
func (d *Device) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	return d.Firmware().ChangeSOPIN(ctx, old, new)
}

// Peek lists the keys without login.
func (d *Device) Peek(ctx context.Context) ([]hsm.Object, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return d.Firmware().Objects(), nil
}

// setPIN stores a new user PIN with full tries, after spend has checked the old PIN or
// the SO-PIN. Callers hold changing.
func (d *Device) setPIN(ctx context.Context, op string, new *hsm.Secret, spend func(state) (state, error)) error {
	s, err := d.present(ctx, op)
	if err != nil {
		return err
	}
	if !d.goodPIN(new) {
		return d.badPIN(op)
	}
	if s, err = spend(s); err != nil {
		return err
	}
	s.pin, s.left = s.check('U', new), s.tries
	return d.persist(op, s)
}
