package soft

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Initialise wipes the device and prepares it for shares. A new file without the old keys
// replaces the old file in one step.
func (d *Device) Initialise(ctx context.Context, options hsm.InitOptions) error {
	const op = "initialise"
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := d.checkInit(op, options); err != nil {
		return err
	}
	d.changing.Lock()
	defer d.changing.Unlock()
	d.mu.RLock()
	s, closed := d.state, d.closed
	d.mu.RUnlock()
	if closed {
		return d.fail(op, hsm.ErrGone, "")
	}
	if s.initialised {
		var err error
		if s, err = d.spendSOTry(op, s, options.SOPIN); err != nil {
			return err
		}
	}
	soPIN := hsm.SOPINBytes(options.SOPIN)
	defer soPIN.Wipe()
	fresh := newState(s.serial)
	fresh.label, fresh.initialised, fresh.soLeft = options.Label, true, s.soLeft
	fresh.shares, fresh.missing = options.Shares, options.Shares
	if fresh.tries = options.Tries; fresh.tries == 0 {
		fresh.tries = defaultTries
	}
	fresh.left = fresh.tries
	fresh.setPINs(options.PIN, soPIN)
	return d.begin(op, fresh)
}

// begin wipes the device and starts it again from this state.
func (d *Device) begin(op string, fresh state) error {
	d.mu.Lock()
	err := d.rewrite(fresh, entries{})
	if err == nil {
		err = d.takeState(fresh)
	}
	if err == nil {
		d.life++
		d.loggedIn = false
		d.forgetAll()
	}
	d.mu.Unlock()
	if err != nil {
		return d.fail(op, hsm.ErrStorage, err.Error())
	}
	return d.sync(context.Background(), op)
}

func (d *Device) checkInit(op string, o hsm.InitOptions) error {
	switch {
	case o.Shares < 1 || o.Shares > maxShares:
		return d.fail(op, hsm.ErrBadInput, "a DKEK has 1 to 255 shares: without them no key could ever leave the device")
	case o.Tries < 0 || o.Tries > maxTries:
		return d.fail(op, hsm.ErrBadInput, "PIN tries are 1 to 10")
	case len(o.Label) > maxInitLabel:
		return d.fail(op, hsm.ErrBadInput, "a label has up to 32 bytes")
	case !d.goodPIN(o.PIN):
		return d.badPIN(op)
	}
	soPIN := hsm.SOPINBytes(o.SOPIN)
	if soPIN == nil {
		return d.badSOPIN(op)
	}
	soPIN.Wipe()
	return nil
}

// ImportShare XORs a share into the DKEK.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return d.importShare(ctx, share, d.ready)
}

func (d *Device) importShare(ctx context.Context, share *hsm.Secret, ready func(op string) error) (hsm.DKEKStatus, error) {
	const op = "import share"
	if err := ctx.Err(); err != nil {
		return hsm.DKEKStatus{}, err
	}
	d.changing.Lock()
	defer d.changing.Unlock()
	d.mu.RLock()
	err, s := ready(op), d.state
	d.mu.RUnlock()
	switch {
	case err != nil:
		return hsm.DKEKStatus{}, err
	case share.Len() != hsm.ShareSize:
		return hsm.DKEKStatus{}, d.fail(op, hsm.ErrBadInput, "a share has 32 bytes")
	case s.missing == 0:
		return hsm.DKEKStatus{}, d.fail(op, hsm.ErrTooManyShares, "")
	}
	s.dkek = s.withShare(share)
	s.missing--
	if err := d.persist(op, s); err != nil {
		return hsm.DKEKStatus{}, err // the new DKEK, which was not stored, is wiped when it is collected
	}
	return s.dkekStatus(), nil
}

// ChangeDKEK replaces the DKEK and keeps the keys. A new file replaces the old one in one step, so the
// old DKEK is in no record any more.
func (d *Device) ChangeDKEK(ctx context.Context, dkek *hsm.Secret) error {
	const op = "change DKEK"
	if err := ctx.Err(); err != nil {
		return err
	}
	if dkek.Len() != hsm.ShareSize {
		return d.fail(op, hsm.ErrBadInput, "a DKEK has 32 bytes")
	}
	d.changing.Lock()
	defer d.changing.Unlock()
	if err := d.rewriteWith(op, dkek); err != nil {
		return err
	}
	return d.sync(context.Background(), op)
}

func (d *Device) rewriteWith(op string, dkek *hsm.Secret) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.ready(op); err != nil {
		return err
	}
	s := d.state
	if s.missing > 0 {
		return d.fail(op, hsm.ErrSharesMissing, "")
	}
	s.dkek = dkek.Clone()
	if err := d.rewrite(s, d.entries); err != nil {
		s.dkek.Wipe()
		return d.fail(op, hsm.ErrStorage, err.Error())
	}
	return d.takeState(s)
}

// DKEK returns how many shares were imported, and the KCV once the DKEK is complete.
func (d *Device) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	if err := ctx.Err(); err != nil {
		return hsm.DKEKStatus{}, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if err := d.ready("DKEK"); err != nil {
		return hsm.DKEKStatus{}, err
	}
	return d.state.dkekStatus(), nil
}

func (s state) dkekStatus() hsm.DKEKStatus {
	status := hsm.DKEKStatus{Shares: s.shares, Missing: s.missing}
	if s.missing == 0 {
		if keys, err := keyblob.NewKeys(s.dkek); err == nil {
			status.KCV = keys.KCV()
			keys.Wipe()
		}
	}
	return status
}
