package soft

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Initialise erases the keys and the DKEK, sets the PINs, and prepares the device to import shares. It
// replaces the file atomically and logs out. If the device is already initialised, options.SOPIN must
// match the current SO-PIN.
func (d *Device) Initialise(ctx context.Context, options hsm.InitOptions) error {
	const op = "initialise"
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := d.validateInitOptions(op, options); err != nil {
		return err
	}

	d.stateChangeMu.Lock()
	defer d.stateChangeMu.Unlock()
	d.mu.RLock()
	s, closed := d.state, d.closed
	d.mu.RUnlock()
	if closed {
		return d.opError(op, hsm.ErrGone, "")
	}
	if s.initialised {
		var err error
		if s, err = d.attemptSOPIN(op, s, options.SOPIN); err != nil {
			return err
		}
		// The SO-PIN is correct. attemptSOPIN deducted a try in the file before comparing it, whereas s still has
		// the original count, so persisting s refunds the try.
		//
		// reset stores that count too, but it creates a new file, which can fail while appending to the old one
		// still works. Refunding first prevents repeated failures of reset from using up the SO-PIN's tries.
		if err := d.persistState(op, s); err != nil {
			return d.opError(op, hsm.ErrStorage, err.Error())
		}
	}

	soPIN := hsm.SOPINBytes(options.SOPIN)
	defer soPIN.Wipe()
	fresh := newState(s.serial)
	fresh.label, fresh.initialised, fresh.soTriesLeft = options.Label, true, s.soTriesLeft
	fresh.shares, fresh.missingShares = options.Shares, options.Shares
	fresh.triesLimit = cmp.Or(options.Tries, defaultTries)
	fresh.triesLeft = fresh.triesLimit
	fresh.setPINs(options.PIN, soPIN)
	if err := d.reset(fresh); err != nil {
		return d.opError(op, hsm.ErrStorage, err.Error())
	}
	return d.sync(context.Background(), op)
}

// reset replaces the file with one that contains the state fresh and no keys, and logs out.
// The caller must hold d.stateChangeMu, and sync afterwards.
func (d *Device) reset(fresh state) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.rewriteLocked(fresh, entries{}); err != nil {
		return err
	}
	if err := d.setStateLocked(fresh); err != nil {
		return err
	}
	d.initCount++ // prevents a Generate or Unwrap that is in progress from storing its key
	d.loggedIn = false
	d.clearEntriesLocked()
	return nil
}

func (d *Device) validateInitOptions(op string, o hsm.InitOptions) error {
	switch {
	case o.Shares < 1 || o.Shares > maxShares:
		return d.opError(op, hsm.ErrBadInput,
			"the number of DKEK shares must be between 1 and 255: keys cannot be backed up without a DKEK")
	case o.Tries < 0 || o.Tries > maxTries:
		return d.opError(op, hsm.ErrBadInput, "the number of PIN tries must be between 1 and 10")
	case len(o.Label) > maxInitLabel:
		return d.opError(op, hsm.ErrBadInput, "the label must be at most 32 bytes long")
	case !d.isValidPINLength(o.PIN):
		return d.pinFormatError(op)
	}
	soPIN := hsm.SOPINBytes(o.SOPIN)
	if soPIN == nil {
		return d.soPINFormatError(op)
	}
	soPIN.Wipe()
	return nil
}

// ImportShare XORs a share into the DKEK and persists the result. It requires a login.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return d.importShare(ctx, share, d.checkLoggedInLocked)
}

// importShare imports a share if checkAccess, which is called with d.mu held, returns nil.
func (d *Device) importShare(ctx context.Context, share *hsm.Secret,
	checkAccess func(op string) error) (hsm.DKEKStatus, error) {
	const op = "import share"
	if err := ctx.Err(); err != nil {
		return hsm.DKEKStatus{}, err
	}
	d.stateChangeMu.Lock()
	defer d.stateChangeMu.Unlock()
	d.mu.RLock()
	s, err := d.state, checkAccess(op)
	d.mu.RUnlock()
	switch {
	case err != nil:
		return hsm.DKEKStatus{}, err
	case share.Len() != hsm.ShareSize:
		return hsm.DKEKStatus{}, d.opError(op, hsm.ErrBadInput, "a DKEK share must be 32 bytes long")
	case s.missingShares == 0:
		return hsm.DKEKStatus{}, d.opError(op, hsm.ErrTooManyShares, "")
	}

	s.dkek = s.withShare(share)
	s.missingShares--
	if err := d.persistState(op, s); err != nil {
		return hsm.DKEKStatus{}, err // if the new DKEK was not stored, it is wiped on garbage collection
	}
	return s.dkekStatus(), nil
}

// ChangeDKEK replaces a complete DKEK and retains the keys. It rewrites the file atomically, so that no
// record of the old DKEK remains in it.
func (d *Device) ChangeDKEK(ctx context.Context, dkek *hsm.Secret) error {
	const op = "change DKEK"
	if err := ctx.Err(); err != nil {
		return err
	}
	if dkek.Len() != hsm.ShareSize {
		return d.opError(op, hsm.ErrBadInput, "a DKEK must be 32 bytes long")
	}
	d.stateChangeMu.Lock()
	defer d.stateChangeMu.Unlock()
	if err := d.rewriteWithDKEK(op, dkek); err != nil {
		return err
	}
	return d.sync(context.Background(), op)
}

// rewriteWithDKEK rewrites the file with a copy of dkek as the DKEK. The caller must hold
// d.stateChangeMu, and sync afterwards.
func (d *Device) rewriteWithDKEK(op string, dkek *hsm.Secret) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.checkLoggedInLocked(op); err != nil {
		return err
	}
	s := d.state
	if s.missingShares > 0 {
		return d.opError(op, hsm.ErrSharesMissing, "")
	}
	s.dkek = dkek.Clone()
	if err := d.rewriteLocked(s, d.entries); err != nil {
		s.dkek.Wipe()
		return d.opError(op, hsm.ErrStorage, err.Error())
	}
	return d.setStateLocked(s)
}

// DKEK returns how many shares the DKEK has and how many are missing. Once the DKEK is complete, the
// result includes its key check value (KCV).
func (d *Device) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	if err := ctx.Err(); err != nil {
		return hsm.DKEKStatus{}, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if err := d.checkLoggedInLocked("DKEK"); err != nil {
		return hsm.DKEKStatus{}, err
	}
	return d.state.dkekStatus(), nil
}

func (s state) dkekStatus() hsm.DKEKStatus {
	status := hsm.DKEKStatus{Shares: s.shares, Missing: s.missingShares}
	if s.missingShares == 0 {
		if keys, err := keyblob.NewKeys(s.dkek); err == nil {
			status.KCV = keys.KCV()
			keys.Wipe()
		}
	}
	return status
}
