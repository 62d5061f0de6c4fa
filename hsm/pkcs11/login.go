//go:build pkcs11

package pkcs11

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file is the parent process's side of logging in and changing PINs. A token blocks its PIN after a
// few wrong tries, so the driver must not use them up by retrying automatically.
//
// The vendor's module runs in a helper process. If the connection to the token is lost, any request may reopen
// the token, which ends the login and increments Device.generation. The driver then logs in again with the cached
// PIN. A method whose name ends in Locked requires exclusive access, that is, all units of the semaphore Device.gate.

// pinCache holds the PIN of the current login, so that the driver can log in again after a reconnect.
// It also remembers the last PIN that was rejected during a login that the driver made on its own.
type pinCache struct {
	user     *secret.Bytes // nil if the user is not logged in
	hasher   secret.Hasher
	rejected [32]byte // the hash of the rejected PIN, or zero if there is none
}

func newPINCache() pinCache { return pinCache{hasher: secret.NewHasher()} }

func (p *pinCache) wipeUser() {
	p.user.Wipe()
	p.user = nil
}

// clearRejection allows pin to be sent again if it was rejected. It is called once pin has become the user PIN.
func (p *pinCache) clearRejection(pin *secret.Bytes) {
	if p.rejected == p.hasher.Sum(pin) {
		p.rejected = [32]byte{}
	}
}

// withSecretParts calls do with the contents of the secrets, for use as the parts of a request. A secret's
// bytes are accessible only inside its With callback, so the callbacks are nested by recursion.
func withSecretParts(do func(parts ...[]byte) error, secrets ...*secret.Bytes) (err error) {
	var open func(parts [][]byte, rest []*secret.Bytes)
	open = func(parts [][]byte, rest []*secret.Bytes) {
		if len(rest) == 0 {
			err = do(parts...)
			return
		}
		rest[0].With(func(b []byte) { open(append(parts, b), rest[1:]) })
	}
	open(nil, secrets)
	return err
}

// sendSecretsLocked is like callOrReopenLocked, for a request whose parts are secrets.
func (d *Device) sendSecretsLocked(op string, kind byte, secrets ...*secret.Bytes) error {
	return withSecretParts(func(parts ...[]byte) error {
		_, err := d.callOrReopenLocked(op, request{kind: kind, parts: parts})
		return err
	}, secrets...)
}

// reloginLocked restores the login, if there was one, after the token has been reopened. It sends the
// cached PIN once. It sends nothing if the PIN is blocked, or if one more wrong try would block it.
//
// Any failure discards the cached PIN. A rejection means that the PIN was changed elsewhere, and is recorded
// so that the old PIN is not sent again.
func (d *Device) reloginLocked(op string) error {
	pin := d.pins.user
	if pin == nil {
		return nil
	}
	d.pins.user = nil
	defer func() {
		if d.pins.user == nil { // the login was not restored
			pin.Wipe()
		}
	}()

	tries, err := d.triesLocked(op)
	if err != nil {
		return d.fail(op, hsm.ErrNotLoggedIn,
			"cannot read the number of PIN tries left after reconnecting to the token: "+err.Error())
	}
	// A count above 1 is reported as -1 (unknown); see Device.Tries.
	if tries.User == 0 || tries.User == 1 {
		return d.fail(op, hsm.ErrNotLoggedIn,
			fmt.Sprintf(
				"automatic login was skipped after reconnecting to the token, because %s left: enter the PIN manually",
				words.Count(tries.User, "try is", "tries are")))
	}

	err = d.sendSecretsLocked(op, reqLogin, pin)
	var pinErr *hsm.PINError
	switch {
	case err == nil:
		d.pins.user = pin
		return nil
	case errors.As(err, &pinErr):
		d.pins.rejected = d.pins.hasher.Sum(pin)
		return d.fail(op, fmt.Errorf("%w: %w", hsm.ErrNotLoggedIn, pinErr),
			"cannot log in after reconnecting to the token, because the PIN was changed elsewhere: "+
				"enter the current PIN")
	}
	return d.fail(op, hsm.ErrNotLoggedIn, "cannot log in after reconnecting to the token: "+err.Error())
}

// reloginIfReopenedLocked restores the login if the token has been reopened since d.generation had the given
// value. If that fails, the next operation that requires a login returns hsm.ErrNotLoggedIn.
//
// Callers defer it with d.generation.Load() as the argument, which is evaluated before they send their request.
func (d *Device) reloginIfReopenedLocked(op string, generation uint64) {
	if d.generation.Load() != generation {
		_ = d.reloginLocked(op)
	}
}

// triesLocked is like [Device.Tries], for a caller that has exclusive access.
func (d *Device) triesLocked(op string) (tries hsm.PINTries, err error) {
	parts, err := d.callOrReopenLocked(op, request{kind: reqPINTries})
	if err != nil {
		return tries, err
	}
	err = decodeJSON(parts, &tries)
	return tries, err
}

// checkNotRejectedLocked returns an hsm.PINError if pin is the PIN that d.pins records as rejected.
func (d *Device) checkNotRejectedLocked(op string, pin *secret.Bytes) error {
	if d.pins.rejected == [32]byte{} || d.pins.rejected != d.pins.hasher.Sum(pin) {
		return nil
	}
	return d.fail(op, &hsm.PINError{Left: triesUnknown},
		"the token already rejected this PIN after a reconnection, so it was not sent again: enter the current PIN")
}

// exclusivelyWith runs do with exclusive access to the device, and passes it copies of secrets in the same order.
// The copies are wiped when do returns. They are needed because do keeps running if ctx is cancelled, while
// exclusivelyWith returns and its caller may wipe the originals.
func (d *Device) exclusivelyWith(ctx context.Context, op string, secrets []*secret.Bytes,
	do func(copies []*secret.Bytes) error) error {
	if err := d.checkUsable(ctx, op); err != nil {
		return err
	}
	if err := d.gate.Acquire(ctx, maxCalls); err != nil {
		return err
	}
	copies := make([]*secret.Bytes, len(secrets))
	for i, s := range secrets {
		copies[i] = s.Clone()
	}
	return d.runAndRelease(ctx, func() error {
		defer wipeAll(copies)
		if d.closed.Load() {
			return d.fail(op, hsm.ErrGone, "")
		}
		return do(copies)
	})
}

func wipeAll(secrets []*secret.Bytes) {
	for _, s := range secrets {
		s.Wipe()
	}
}

// Login logs in with the user PIN, and does not retry if the PIN is wrong. An accepted PIN stays in locked
// memory until Close or a permanent logout, so that the driver can log in again after a reconnect.
func (d *Device) Login(ctx context.Context, pin *hsm.Secret) error {
	const op = "login"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{pin}, func(copies []*secret.Bytes) error {
		pin := copies[0]
		if formatErr := d.summary.PINs.check(pin); formatErr != nil {
			defer d.reloginIfReopenedLocked(op, d.generation.Load()) // infoLocked may reopen the token
			info, err := d.infoLocked(op)
			if err != nil {
				return err
			}
			// An uninitialised token has no PIN, so report that instead of the PIN's length.
			if info.State == hsm.Blank {
				return d.fail(op, hsm.ErrNotInitialised, "")
			}
			return d.fail(op, formatErr, "")
		}

		if err := d.checkNotRejectedLocked(op, pin); err != nil {
			return err
		}
		d.pins.wipeUser() // the request ends the current login, whatever its result
		if err := d.sendSecretsLocked(op, reqLogin, pin); err != nil {
			return err
		}
		d.pins.user = pin.Clone()
		d.testRemainingTypesLocked()
		return nil
	})
}

// infoLocked is like [Device.Info], for a caller that has exclusive access.
func (d *Device) infoLocked(op string) (info hsm.Info, err error) {
	parts, err := d.callOrReopenLocked(op, request{kind: reqInfo})
	if err != nil {
		return info, err
	}
	err = decodeJSON(parts, &info)
	return info, err
}

// Tries reports the remaining tries for each PIN. PKCS#11 provides flags but no counter, so each count is
// 0 (blocked), 1 (last try) or -1 (unknown).
func (d *Device) Tries(ctx context.Context) (tries hsm.PINTries, err error) {
	parts, err := d.call(ctx, "tries", request{kind: reqPINTries})
	if err != nil {
		return tries, err
	}
	err = decodeJSON(parts, &tries)
	return tries, err
}

// ChangePIN replaces the user PIN.
func (d *Device) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change PIN"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{old, new}, func(copies []*secret.Bytes) error {
		oldPIN, newPIN := copies[0], copies[1]
		if err := d.summary.PINs.check(copies...); err != nil {
			return d.fail(op, err, "")
		}
		if err := d.checkNotRejectedLocked(op, oldPIN); err != nil {
			return err
		}

		defer d.reloginIfReopenedLocked(op, d.generation.Load())
		err := d.sendSecretsLocked(op, reqChangePIN, copies...)
		var hsmErr *hsm.Error
		if errors.As(err, &hsmErr) { // an *hsm.Error means that nothing changed, so the cached PIN remains valid
			return err
		}
		wasLoggedIn := d.pins.user != nil
		d.pins.wipeUser() // if the outcome is unknown, neither PIN may be sent automatically
		if err != nil {
			return err
		}
		d.pins.clearRejection(newPIN)
		if wasLoggedIn {
			d.pins.user = newPIN.Clone()
		}
		return nil
	})
}

// UnblockPIN sets a new user PIN, authorised by the security officer's PIN so. It logs the user out.
func (d *Device) UnblockPIN(ctx context.Context, so, new *hsm.Secret) error {
	const op = "unblock PIN"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{so, new}, func(copies []*secret.Bytes) error {
		if err := d.summary.PINs.check(copies...); err != nil {
			return d.fail(op, err, "")
		}
		d.pins.wipeUser()
		if err := d.sendSecretsLocked(op, reqUnblockPIN, copies...); err != nil {
			return err
		}
		newPIN := copies[1]
		d.pins.clearRejection(newPIN)
		return nil
	})
}

// ChangeSOPIN replaces the security officer's PIN. It logs the user out.
func (d *Device) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change SO-PIN"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{old, new}, func(copies []*secret.Bytes) error {
		if err := d.summary.PINs.check(copies...); err != nil {
			return d.fail(op, err, "")
		}
		d.pins.wipeUser()
		return d.sendSecretsLocked(op, reqChangeSOPIN, copies...)
	})
}
