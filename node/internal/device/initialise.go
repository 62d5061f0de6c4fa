package device

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// Initialise wipes the device and prepares it for this number of shares. The caller has made sure
// that no key is lost by it. The SO-PIN is fetched for this call and not kept. An SO-PIN that the
// device rejected before is not sent. begins is called just before the device is initialised.
func (d *Device) Initialise(ctx context.Context, label string, shares int, begins func()) error {
	if err := d.node.FencedErr(); err != nil {
		return err
	}
	info, err := d.token.Info(ctx)
	if err == nil && info.State == hsm.Ready {
		err = d.attestations.saveFromCard(ctx, info.Serial)
	}
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	pin, err := d.fetchPIN(ctx)
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	defer pin.Wipe()
	soPIN, err := d.fetchSOPIN(ctx)
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	defer soPIN.Wipe()
	defer d.RequestProbe()
	if !hsm.NeedsSOPIN(d.rawDevice) { // it is initialised with this PIN, which counts like in every login
		if err := d.Login(ctx); err != nil {
			return fmt.Errorf("node: initialise device: %w", err)
		}
	}
	send := func() error {
		begins()
		d.markErased()
		return d.token.Initialise(ctx, hsm.InitOptions{Label: label, PIN: pin, SOPIN: soPIN, Shares: shares})
	}
	if err := d.probeLock.Take(ctx); err != nil { // Look would find the DKEK that is about to be erased
		return err
	}
	err = d.rejectedPINs.SendIfSafe(ctx, d.token, SOPINKind, soPIN, send)
	d.probeLock.Give()
	d.recordSOPINResult(err)
	if err != nil {
		_, _ = d.Probe(ctx) // a device that has refused goes back into use at once
		return fmt.Errorf("node: initialise device: %w", err)
	}
	// A new PIN was set, so earlier rejections do not matter.
	return d.rejectedPINs.clearKind(UserPINKind)
}

// markErased takes the device out of use until Look finds a complete DKEK in it. With probing held.
func (d *Device) markErased() {
	if last := d.health.Load(); last != nil && last.Err == nil {
		h := *last
		h.Err = ErrDeviceBlank
		d.health.Store(&h)
	}
	d.slots.Invalidate()
	d.eraseCount.Add(1)
}

// errProvisioning is in the error of [Device.RekeyProvisionErr].
var errProvisioning = errors.New("is being filled")

// RekeyProvisionErr returns an [ErrRekey] if a provision of the device is approved during a rekey, and otherwise nil.
func (d *Device) RekeyProvisionErr(view *fsm.View) error {
	if _, replaced := view.FormerSharing(); !replaced || survey.RefillOf(view, d.node.ID()) == 0 {
		return nil
	}
	return fmt.Errorf("%w, and device %s %w", ErrRekey, d.Serial(), errProvisioning)
}

// ImportShare gives the device one share of its DKEK.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	if err := d.probeLock.Take(ctx); err != nil { // Look would mix answers from before and after the share
		return hsm.DKEKStatus{}, err
	}
	defer d.probeLock.Give()
	defer d.RequestProbe()
	return withLogin(ctx, d, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.ImportShare(ctx, share) })
}

// DKEKStatus asks the device how many shares of its DKEK are missing, and for the check value.
func (d *Device) DKEKStatus(ctx context.Context) (hsm.DKEKStatus, error) {
	return withLogin(ctx, d, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.DKEK(ctx) })
}

// listObjects asks the device for all its keys.
func (d *Device) listObjects(ctx context.Context) ([]hsm.Object, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]hsm.Object, error) { return device.List(ctx) })
}

// CheckInitPINs checks the PINs that Initialise would use, and sends none. See
// RejectedPINs.CheckInitPINs.
func (d *Device) CheckInitPINs(ctx context.Context) error {
	return d.rejectedPINs.CheckInitPINs(ctx, d.rawDevice, d.fetchPIN, func(ctx context.Context) (*hsm.Secret, error) {
		if entered := d.enteredSOPIN.Load(); entered != nil {
			return entered.Clone(), nil // it is kept for Initialise
		}
		return d.fetchSOPIN(ctx)
	})
}
