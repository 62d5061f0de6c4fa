package ceremony

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// scratchDevice is a device that holds the DKEK only while its check value is compared and keys
// are tried.
type scratchDevice struct {
	hsm.Token
	manager     *ScratchManager
	info        hsm.Info
	mayHoldDKEK bool // it may hold the DKEK
	kcv         dkek.KCV
}

func (s *scratchDevice) name() string { return s.info.Kind + " " + s.info.Serial }

// checkMayProvision checks the scratch token before shares are asked for, and refuses one that could not
// be filled. A device in memory is made only when the shares are here.
func (s *ScratchManager) checkMayProvision(ctx context.Context, open *fsm.CeremonyRequest) error {
	if s.openToken == nil {
		return nil
	}
	d, err := s.openApproved(ctx, open)
	if err != nil {
		return err
	}
	return d.eraseAndClose(ctx)
}

// openApproved opens this node's scratch device, if it is the one in the approved entry.
func (s *ScratchManager) openApproved(ctx context.Context, open *fsm.CeremonyRequest) (*scratchDevice, error) {
	d, err := s.lockAndOpen(ctx)
	if err != nil {
		return nil, err
	}
	info := d.info
	if !d.isPersistent() {
		info.Serial = inMemorySerial
	}
	if err := checkDeviceApproved(s.node, open, "scratch device", info); err != nil {
		return nil, errors.Join(err, d.eraseAndClose(ctx))
	}
	return d, nil
}

// openWithDKEK combines a quorum in this node's scratch device.
func (s *ScratchManager) openWithDKEK(ctx context.Context, open *fsm.CeremonyRequest, g *gatheredShares, quorum []dkek.NodeID) (*scratchDevice, error) {
	d, err := s.openApproved(ctx, open)
	if err != nil {
		return nil, err
	}
	if err := d.loadDKEK(ctx, g, quorum); err != nil {
		return nil, errors.Join(fmt.Errorf("node: scratch device %s: %w", d.name(), err), d.eraseAndClose(ctx))
	}
	return d, nil
}

func (s *scratchDevice) loadDKEK(ctx context.Context, g *gatheredShares, quorum []dkek.NodeID) error {
	combine := !s.Capabilities().Combines
	shares := len(quorum)
	if combine {
		shares = 1
	}
	if err := s.initialiseForShares(ctx, shares); err != nil {
		return err
	}
	put := func(partial *dkek.Secret) error {
		_, err := s.ImportShare(ctx, partial)
		return err
	}
	if err := feedQuorum(g, quorum, combine, dkek.KCV{}, put); err != nil { // the device shows its check value
		return err
	}
	status, err := s.DKEK(ctx)
	if err != nil {
		return err
	}
	if status.Shares != shares || status.Missing != 0 {
		return fmt.Errorf("it counts %d of %d shares missing after all were imported", status.Missing, status.Shares)
	}
	s.kcv = dkek.KCV(status.KCV)
	s.info, err = s.Info(ctx)
	return err
}

// initialiseForShares erases the device and logs in, so that it takes this number of shares.
func (s *scratchDevice) initialiseForShares(ctx context.Context, shares int) error {
	if err := s.initialise(ctx, shares); err != nil {
		return err
	}
	pin, err := s.PIN(ctx)
	if err != nil {
		return err
	}
	defer pin.Wipe()
	if err := s.login(ctx, pin); err != nil {
		return err
	}
	return s.markMayHoldDKEK()
}

// withPINGuard sends a PIN under the rules for the node's own device: never one that was rejected, and
// never on the last attempt. A device in memory needs no such rules.
func (s *scratchDevice) withPINGuard(ctx context.Context, kind device.PINKind, pin *hsm.Secret, send func() error) error {
	if !s.isPersistent() {
		return send()
	}
	return s.manager.ownDevice.RejectedPINs().SendIfSafe(ctx, s.Device, kind, pin, send)
}

// isPersistent reports whether what is in the device outlives this process.
func (s *scratchDevice) isPersistent() bool { return s.manager.openToken != nil }

// markMayHoldDKEK records that the device may hold the DKEK from now on.
func (s *scratchDevice) markMayHoldDKEK() error {
	s.mayHoldDKEK = true
	if !s.isPersistent() {
		return nil
	}
	return s.manager.setPendingErasure(s.info.Serial, true)
}

// initialise erases the device and prepares it for this number of shares.
func (s *scratchDevice) initialise(ctx context.Context, shares int) error {
	pin, err := s.PIN(ctx)
	if err != nil {
		return err
	}
	defer pin.Wipe()
	soPIN, err := s.SOPIN(ctx)
	if err != nil {
		return err
	}
	defer soPIN.Wipe()
	send := func() error {
		return s.withPINGuard(ctx, device.SOPINKind, soPIN, func() error {
			return s.Initialise(ctx, hsm.InitOptions{Label: ScratchLabel, PIN: pin, SOPIN: soPIN, Shares: shares})
		})
	}
	if err = send(); errors.Is(err, hsm.ErrNotLoggedIn) { // only its user can find out whether it can hold a DKEK
		if err = s.login(ctx, pin); err == nil {
			err = send()
		}
	}
	if err != nil || !s.isPersistent() {
		return err
	}
	return s.manager.ownDevice.RejectedPINs().ClearUserPIN(s.info.Serial, pin)
}

func (s *scratchDevice) login(ctx context.Context, pin *hsm.Secret) error {
	return s.withPINGuard(ctx, device.UserPINKind, pin, func() error { return s.Login(ctx, pin) })
}

// eraseAndClose erases the DKEK and the keys that were tried, even if ctx has ended, and releases the
// device. Scratch.Start erases later what could not be erased here.
func (s *scratchDevice) eraseAndClose(ctx context.Context) error {
	defer s.manager.lock.Give()
	return errors.Join(s.eraseIfNeeded(ctx), s.Token.Close())
}

func (s *scratchDevice) eraseIfNeeded(ctx context.Context) error {
	if !s.mayHoldDKEK || !s.isPersistent() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), scratchEraseTimeout)
	defer cancel()
	if err := s.initialise(ctx, 1); err != nil {
		return fmt.Errorf("node: scratch device %s was not erased, and may hold the DKEK: it is tried again: %w", s.name(), err)
	}
	return s.manager.setPendingErasure(s.info.Serial, false)
}
