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
	scratch *Scratch
	info    hsm.Info
	used    bool // it may hold the DKEK
	kcv     dkek.KCV
}

func (s *scratchDevice) name() string { return s.info.Kind + " " + s.info.Serial }

// mayFill checks the scratch token before shares are asked for, and refuses one that could not
// be filled. A device in memory is made only when the shares are here.
func (s *Scratch) mayFill(ctx context.Context, open *fsm.CeremonyRequest) error {
	if s.configured == nil {
		return nil
	}
	d, err := s.approved(ctx, open)
	if err != nil {
		return err
	}
	return d.close(ctx)
}

// approved opens this node's scratch device, if it is the one in the approved entry.
func (s *Scratch) approved(ctx context.Context, open *fsm.CeremonyRequest) (*scratchDevice, error) {
	d, err := s.open(ctx)
	if err != nil {
		return nil, err
	}
	info := d.info
	if !d.lasts() {
		info.Serial = scratchSerial
	}
	if err := isApproved(s.node, open, "scratch device", info); err != nil {
		return nil, errors.Join(err, d.close(ctx))
	}
	return d, nil
}

// filled combines a quorum in this node's scratch device.
func (s *Scratch) filled(ctx context.Context, open *fsm.CeremonyRequest, g *gathering, quorum []dkek.NodeID) (*scratchDevice, error) {
	d, err := s.approved(ctx, open)
	if err != nil {
		return nil, err
	}
	if err := d.fill(ctx, g, quorum); err != nil {
		return nil, errors.Join(fmt.Errorf("node: scratch device %s: %w", d.name(), err), d.close(ctx))
	}
	return d, nil
}

func (s *scratchDevice) fill(ctx context.Context, g *gathering, quorum []dkek.NodeID) error {
	combine := !s.Capabilities().Combines
	shares := len(quorum)
	if combine {
		shares = 1
	}
	if err := s.prepare(ctx, shares); err != nil {
		return err
	}
	put := func(partial *dkek.Secret) error {
		_, err := s.ImportShare(ctx, partial)
		return err
	}
	if err := importQuorum(g, quorum, combine, dkek.KCV{}, put); err != nil { // the device shows its check value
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

// prepare erases the device and logs in, so that it takes this number of shares.
func (s *scratchDevice) prepare(ctx context.Context, shares int) error {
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
	return s.note()
}

// guard sends a PIN under the rules for the node's own device: never one that was rejected, and
// never on the last attempt. A device in memory needs no such rules.
func (s *scratchDevice) guard(ctx context.Context, kind device.PINKind, pin *hsm.Secret, send func() error) error {
	if !s.lasts() {
		return send()
	}
	return s.scratch.device.RejectedPINs().Guard(ctx, s.Device, kind, pin, send)
}

// lasts reports whether what is in the device outlives this process.
func (s *scratchDevice) lasts() bool { return s.scratch.configured != nil }

// note records that the device may hold the DKEK from now on.
func (s *scratchDevice) note() error {
	s.used = true
	if !s.lasts() {
		return nil
	}
	return s.scratch.leave(s.info.Serial, true)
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
		return s.guard(ctx, device.SOPINKind, soPIN, func() error {
			return s.Initialise(ctx, hsm.InitOptions{Label: ScratchLabel, PIN: pin, SOPIN: soPIN, Shares: shares})
		})
	}
	if err = send(); errors.Is(err, hsm.ErrNotLoggedIn) { // only its user can find out whether it can hold a DKEK
		if err = s.login(ctx, pin); err == nil {
			err = send()
		}
	}
	if err != nil || !s.lasts() {
		return err
	}
	return s.scratch.device.RejectedPINs().Accepts(s.info.Serial, pin)
}

func (s *scratchDevice) login(ctx context.Context, pin *hsm.Secret) error {
	return s.guard(ctx, device.UserPINKind, pin, func() error { return s.Login(ctx, pin) })
}

// close erases the DKEK and the keys that were tried, even if ctx has ended, and releases the
// device. Scratch.Start erases later what could not be erased here.
func (s *scratchDevice) close(ctx context.Context) error {
	defer s.scratch.turn.Give()
	return errors.Join(s.erase(ctx), s.Token.Close())
}

func (s *scratchDevice) erase(ctx context.Context) error {
	if !s.used || !s.lasts() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), eraseTime)
	defer cancel()
	if err := s.initialise(ctx, 1); err != nil {
		return fmt.Errorf("node: scratch device %s was not erased, and may hold the DKEK: it is tried again: %w", s.name(), err)
	}
	return s.scratch.leave(s.info.Serial, false)
}
