//go:build pkcs11

package pkcs11

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// pinCache remembers the user PIN that logged in, so that a lost token can be logged in again, and
// the keyed hash of a PIN that was rejected during such a login.
type pinCache struct {
	user     *secret.Bytes // nil: not logged in
	hashKey  [32]byte
	rejected [32]byte // zero: none
}

func newPINCache() (p pinCache) {
	rand.Read(p.hashKey[:])
	return p
}

func (p *pinCache) wipeUser() {
	p.user.Wipe()
	p.user = nil
}

func (p *pinCache) hash(pin *secret.Bytes) (sum [32]byte) {
	mac := hmac.New(sha256.New, p.hashKey[:])
	pin.With(func(b []byte) { mac.Write(b) })
	mac.Sum(sum[:0])
	return sum
}

// clearRejection clears the record of a rejection if this PIN, which was just set, is the rejected one.
func (p *pinCache) clearRejection(pin *secret.Bytes) {
	if p.rejected == p.hash(pin) {
		p.rejected = [32]byte{}
	}
}

// withSecretParts calls do with the secrets as the parts of a request.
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

// sendSecretsLocked is insist for a request whose parts are secrets.
func (d *Device) sendSecretsLocked(op string, kind byte, secrets ...*secret.Bytes) error {
	return withSecretParts(func(parts ...[]byte) error {
		_, err := d.callOrReopenLocked(op, request{kind: kind, parts: parts})
		return err
	}, secrets...)
}

// reloginLocked logs in with the last accepted PIN, once, and never on the last try. If the token
// rejects that PIN, it was changed elsewhere. The PIN is not sent again.
func (d *Device) reloginLocked(op string) error {
	pin := d.pins.user
	if pin == nil {
		return nil
	}
	d.pins.user = nil
	keep := false
	defer func() {
		if !keep {
			pin.Wipe()
		}
	}()
	tries, err := d.triesLocked(op)
	if err != nil {
		return d.fail(op, hsm.ErrNotLoggedIn, "the token was lost, and does not report how many tries are left for its PIN: "+err.Error())
	}
	if tries.User == 0 || tries.User == 1 {
		return d.fail(op, hsm.ErrNotLoggedIn, fmt.Sprintf("the token was lost, and %s left: log in by hand", words.Count(tries.User, "try is", "tries are")))
	}
	err = d.sendSecretsLocked(op, reqLogin, pin)
	var pinErr *hsm.PINError
	switch {
	case err == nil:
		d.pins.user, keep = pin, true
		return nil
	case errors.As(err, &pinErr):
		d.pins.rejected = d.pins.hash(pin)
		return d.fail(op, fmt.Errorf("%w: %w", hsm.ErrNotLoggedIn, pinErr), "the token was lost, and the PIN was changed elsewhere: enter the right one")
	}
	return d.fail(op, hsm.ErrNotLoggedIn, "the token was lost, and logging in again failed: "+err.Error())
}

func (d *Device) triesLocked(op string) (tries hsm.PINTries, err error) {
	parts, err := d.callOrReopenLocked(op, request{kind: reqPINTries})
	if err == nil {
		err = parse(parts, &tries)
	}
	return tries, err
}

// checkNotRejectedLocked refuses a PIN that was rejected when the driver logged in again.
func (d *Device) checkNotRejectedLocked(op string, pin *secret.Bytes) error {
	if d.pins.rejected == [32]byte{} || d.pins.rejected != d.pins.hash(pin) {
		return nil
	}
	return d.fail(op, &hsm.PINError{Left: -1}, "the token rejected this PIN when it was logged in again, so it was not sent again")
}

// exclusivelyWith is alone for operations with secrets. do gets copies, since a caller that leaves may
// wipe its secrets.
func (d *Device) exclusivelyWith(ctx context.Context, op string, secrets []*secret.Bytes, do func(own []*secret.Bytes) error) error {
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

// Login sends the user PIN once. The PIN is kept in locked memory until Close or a permanent
// logout, so that a lost token can be logged in again.
func (d *Device) Login(ctx context.Context, pin *hsm.Secret) error {
	const op = "login"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{pin}, func(copies []*secret.Bytes) error {
		d.pins.wipeUser()
		if formatErr := d.about.PINs.check(copies[0]); formatErr != nil {
			if info, err := d.infoLocked(op); err != nil || info.State == hsm.Blank {
				return firstErr(err, d.fail(op, hsm.ErrNotInitialised, ""))
			}
			return d.fail(op, formatErr, "")
		}
		if err := d.checkNotRejectedLocked(op, copies[0]); err != nil {
			return err
		}
		if err := d.sendSecretsLocked(op, reqLogin, copies[0]); err != nil {
			return err
		}
		d.pins.user = copies[0].Clone()
		return nil
	})
}

// infoLocked is Info for an operation that runs alone.
func (d *Device) infoLocked(op string) (info hsm.Info, err error) {
	parts, err := d.callOrReopenLocked(op, request{kind: reqInfo})
	if err == nil {
		err = parse(parts, &info)
	}
	return info, err
}

// Tries reports what the token's flags say: 0, 1, or -1 for an unknown number of tries.
func (d *Device) Tries(ctx context.Context) (tries hsm.PINTries, err error) {
	parts, err := d.call(ctx, "tries", request{kind: reqPINTries})
	if err == nil {
		err = parse(parts, &tries)
	}
	return tries, err
}

// ChangePIN replaces the user PIN.
func (d *Device) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change PIN"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{old, new}, func(copies []*secret.Bytes) error {
		if err := d.about.PINs.check(copies...); err != nil {
			return d.fail(op, err, "")
		}
		if err := d.checkNotRejectedLocked(op, copies[0]); err != nil {
			return err
		}
		err := d.sendSecretsLocked(op, reqChangePIN, copies...)
		var hsmErr *hsm.Error
		if errors.As(err, &hsmErr) { // not done: the login stays
			return err
		}
		wasLoggedIn := d.pins.user != nil
		d.pins.wipeUser() // also if the outcome is unknown: then neither PIN is sent automatically
		if err != nil {
			return err
		}
		d.pins.clearRejection(copies[1])
		if wasLoggedIn {
			d.pins.user = copies[1].Clone()
		}
		return nil
	})
}

// UnblockPIN sets a new user PIN, and logs out.
func (d *Device) UnblockPIN(ctx context.Context, so, new *hsm.Secret) error {
	const op = "unblock PIN"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{so, new}, func(copies []*secret.Bytes) error {
		if err := d.about.PINs.check(copies...); err != nil {
			return d.fail(op, err, "")
		}
		d.pins.wipeUser()
		if err := d.sendSecretsLocked(op, reqUnblockPIN, copies...); err != nil {
			return err
		}
		d.pins.clearRejection(copies[1])
		return nil
	})
}

// ChangeSOPIN replaces the SO-PIN, and logs out.
func (d *Device) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change SO-PIN"
	return d.exclusivelyWith(ctx, op, []*secret.Bytes{old, new}, func(copies []*secret.Bytes) error {
		if err := d.about.PINs.check(copies...); err != nil {
			return d.fail(op, err, "")
		}
		d.pins.wipeUser()
		return d.sendSecretsLocked(op, reqChangeSOPIN, copies...)
	})
}
