package ceremony

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// A scratchDevice is an open scratch device: a device that holds the DKEK only temporarily, while the
// node compares its check value and tests keys in it. It is either a token, that is, a card or
// other device that the node's configuration names, or a software device in memory. See
// [ScratchManager].
//
// A device from [ScratchManager.lockAndOpen] holds the manager's lock, and must be released with
// [scratchDevice.eraseAndClose].
type scratchDevice struct {
	hsm.Token
	manager     *ScratchManager
	info        hsm.Info
	mayHoldDKEK bool     // whether a token must be erased before it is closed
	written     bool     // whether the device was sent a command to erase it since it was opened
	erased      bool     // whether such a command has succeeded
	kcv         dkek.KCV // the check value of the DKEK in the device, once that is loaded
}

// name returns the device's kind and serial number.
func (d *scratchDevice) name() string { return d.info.Kind + " " + d.info.Serial }

// checkMayProvision returns an error if the configured scratch token is unusable, or is not the one
// that request names. A node calls it before it gathers shares, so that none is released in vain. It
// checks nothing if no token is configured.
func (s *ScratchManager) checkMayProvision(ctx context.Context, request *fsm.CeremonyRequest) error {
	if s.openToken == nil {
		return nil
	}
	d, err := s.openApproved(ctx, request)
	if err != nil {
		return err
	}
	return d.eraseAndClose(ctx) // only closes the token, since no share was loaded
}

// openApproved opens this node's scratch device, and checks that it is the one that the operators
// approved in request. On success, the caller must call eraseAndClose.
func (s *ScratchManager) openApproved(ctx context.Context, request *fsm.CeremonyRequest) (*scratchDevice, error) {
	d, err := s.lockAndOpen(ctx)
	if err != nil {
		return nil, err
	}
	info := d.info
	if !d.isPersistent() {
		info.Serial = inMemorySerial // the request has this placeholder, since the device did not exist yet
	}
	if err := checkDeviceApproved(s.node, request, "scratch device", info); err != nil {
		closeErr := d.eraseAndClose(ctx)
		return nil, errors.Join(err, closeErr)
	}
	return d, nil
}

// loadDKEK erases the device, imports the shares of the holders in quorum, and updates d.kcv and
// d.info. The quorum is a threshold of holders, not a Raft majority. The caller must compare d.kcv with the
// expected check value.
func (d *scratchDevice) loadDKEK(ctx context.Context, gathered *gatheredShares, quorum []dkek.NodeID) error {
	// A device that cannot combine shares receives the whole DKEK as its only share.
	combineInHost := !d.Capabilities().Combines
	shareCount := len(quorum)
	if combineInHost {
		shareCount = 1
	}
	if err := d.initialiseForShares(ctx, shareCount); err != nil {
		return err
	}

	importShare := func(secret *dkek.Secret) error {
		_, err := d.ImportShare(ctx, secret)
		return err
	}
	// feedQuorum calls importShare with the partial of each holder or, if combineInHost is set, once
	// with the DKEK.
	var skipKCVCheck dkek.KCV // the caller of loadDKEK compares the check value
	if err := feedQuorum(gathered, quorum, combineInHost, skipKCVCheck, importShare); err != nil {
		return err
	}

	status, err := d.DKEK(ctx)
	if err != nil {
		return err
	}
	if status.Shares != shareCount || status.Missing != 0 {
		return fmt.Errorf("the device reports %d of %d shares missing after all were imported",
			status.Missing, status.Shares)
	}
	d.kcv = dkek.KCV(status.KCV)
	d.info, err = d.Info(ctx)
	return err
}

// initialiseForShares erases the device and logs in. The device is then ready to import shareCount shares,
// and is recorded as one that may hold the DKEK.
func (d *scratchDevice) initialiseForShares(ctx context.Context, shareCount int) error {
	if err := d.initialise(ctx, shareCount); err != nil {
		return err
	}
	pin, err := d.PIN(ctx)
	if err != nil {
		return err
	}
	defer pin.Wipe()
	return d.login(ctx, pin)
}

// withPINGuard calls send, which presents pin to the device, unless that could lock the device.
//
// A token locks itself after a few wrong PINs. So a PIN that it has rejected is not sent again, and its
// last attempt is not used. The node has one record of rejected PINs for all tokens, which is reached through
// its own device. A device in memory needs no such protection.
func (d *scratchDevice) withPINGuard(
	ctx context.Context, kind device.PINKind, pin *hsm.Secret, send func() error,
) error {
	if !d.isPersistent() {
		return send()
	}
	return d.manager.ownDevice.RejectedPINs().SendIfSafe(ctx, d.Device, kind, pin, send)
}

// isPersistent reports whether the device is a configured token, whose contents outlive this process.
func (d *scratchDevice) isPersistent() bool { return d.manager.openToken != nil }

// markAndInitialise records that the device may hold the DKEK from now on, and then initialises it.
//
// For a token, the record is written to disk, so that the token is erased even if the process crashes. It
// comes first because an interrupted erasure leaves a card without its label. Only the record then shows that
// the card is the scratch device.
func (d *scratchDevice) markAndInitialise(ctx context.Context, options hsm.InitOptions) error {
	if !d.isPersistent() {
		return d.Initialise(ctx, options)
	}
	pending, err := d.manager.pendingErasures()
	if err != nil {
		return err
	}
	wasPending := slices.Contains(pending, d.info.Serial)
	if !wasPending {
		if err := d.manager.setPendingErasure(d.info.Serial, true /* mayHoldDKEK */); err != nil {
			return err
		}
	}

	d.mayHoldDKEK, d.written = true, true
	err = d.Initialise(ctx, options)
	d.erased = d.erased || err == nil
	if _, isUnchanged := errors.AsType[*hsm.Error](err); isUnchanged && !wasPending {
		// The token refused the command, for example because of a wrong SO-PIN, and is still empty.
		d.mayHoldDKEK = false
		unmarkErr := d.manager.setPendingErasure(d.info.Serial, false /* mayHoldDKEK */)
		return errors.Join(err, unmarkErr)
	}
	return err
}

// initialise erases the device, sets its label and user PIN, and configures it for a DKEK of
// shareCount shares. The exception is a PKCS #11 token that its owner has already initialised. Such a
// token retains its user PIN, which must match the configured one.
func (d *scratchDevice) initialise(ctx context.Context, shareCount int) error {
	pin, err := d.PIN(ctx)
	if err != nil {
		return err
	}
	defer pin.Wipe()
	soPIN, err := d.SOPIN(ctx)
	if err != nil {
		return err
	}
	defer soPIN.Wipe()

	tryInitialise := func() error {
		return d.withPINGuard(ctx, device.SOPINKind, soPIN, func() error {
			options := hsm.InitOptions{Label: ScratchLabel, PIN: pin, SOPIN: soPIN, Shares: shareCount}
			return d.markAndInitialise(ctx, options)
		})
	}
	err = tryInitialise()
	if errors.Is(err, hsm.ErrNotLoggedIn) {
		// Initialise tests whether the token can hold a DKEK. Some PKCS #11 tokens allow that test only
		// after a login with the user PIN.
		if err := d.login(ctx, pin); err != nil {
			return err
		}
		err = tryInitialise()
	}
	if err != nil || !d.isPersistent() {
		return err
	}
	// The token's user PIN is now pin. If the token rejected pin in the past, discard that record, or
	// withPINGuard would refuse to send pin again.
	return d.manager.ownDevice.RejectedPINs().ClearUserPIN(d.info.Serial, pin)
}

// login logs in with the user PIN.
func (d *scratchDevice) login(ctx context.Context, pin *hsm.Secret) error {
	return d.withPINGuard(ctx, device.UserPINKind, pin, func() error { return d.Login(ctx, pin) })
}

// eraseAndClose erases the device if necessary, closes it, and releases the manager's lock. If the
// erasure fails, the goroutine of [ScratchManager.Start] retries it later.
func (d *scratchDevice) eraseAndClose(ctx context.Context) error {
	defer d.manager.lock.Release()
	eraseErr := d.eraseIfNeeded(ctx)
	closeErr := d.Token.Close()
	return errors.Join(eraseErr, closeErr)
}

// eraseIfNeeded erases a token that may hold the DKEK, together with any keys that were tested in it.
// It does so even if ctx is cancelled.
func (d *scratchDevice) eraseIfNeeded(ctx context.Context) error {
	if !d.mayHoldDKEK || !d.isPersistent() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), scratchEraseTimeout)
	defer cancel()
	err := d.initialise(ctx, 1) // the share count is irrelevant, as no share follows
	if err == nil {
		err = d.manager.setPendingErasure(d.info.Serial, false /* mayHoldDKEK */)
	}
	if d.written {
		d.manager.erasures.Record(eraseTask, d.info.Serial, err)
	}
	if err != nil {
		err = fmt.Errorf("node: cannot erase scratch device %s, which may hold the DKEK; will retry: %w", d.name(), err)
	}
	d.manager.erasureErr.Store(&err)
	return err
}
