package device

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// Initialise wipes the device and prepares it for this number of shares. The caller has made sure
// that no key is lost by it. The SO-PIN is fetched for this call and not kept. An SO-PIN that the
// device rejected before is not sent. begins is called just before the device is initialised.
func (d *Device) Initialise(ctx context.Context, label string, shares int, begins func()) error {
	info, err := d.token.Info(ctx)
	if err == nil && info.State == hsm.Ready {
		err = d.attestations.rescue(ctx, info.Serial)
	}
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	pin, err := d.pin(ctx)
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	defer pin.Wipe()
	soPIN, err := d.fetchSOPIN(ctx)
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	defer soPIN.Wipe()
	d.slots.Close()
	defer d.Suspect()
	if !hsm.NeedsSOPIN(d.bare) { // it is initialised with this PIN, which counts like in every login
		if err := d.Login(ctx); err != nil {
			return fmt.Errorf("node: initialise device: %w", err)
		}
	}
	send := func() error {
		begins()
		return d.token.Initialise(ctx, hsm.InitOptions{Label: label, PIN: pin, SOPIN: soPIN, Shares: shares})
	}
	err = d.rejected.Guard(ctx, d.token, SOPINKind, soPIN, send)
	d.noteSOPIN(err)
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	// A new PIN was set, so earlier rejections do not matter.
	return d.rejected.forget(UserPINKind)
}

// ImportShare gives the device one share of its DKEK.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	defer d.Suspect()
	return withLogin(ctx, d, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.ImportShare(ctx, share) })
}

// DKEK asks the device how many shares of its DKEK are missing, and for the check value.
func (d *Device) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	return withLogin(ctx, d, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.DKEK(ctx) })
}

// list asks the device for all its keys.
func (d *Device) list(ctx context.Context) ([]hsm.Object, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]hsm.Object, error) { return device.List(ctx) })
}

// CanInitialise checks the PINs that Initialise would use, and sends none. See
// RejectedPINs.CanInitialise.
func (d *Device) CanInitialise(ctx context.Context) error {
	return d.rejected.CanInitialise(ctx, d.bare, d.pin, func(ctx context.Context) (*hsm.Secret, error) {
		if entered := d.soPIN.Load(); entered != nil {
			return entered.Clone(), nil // it is kept for Initialise
		}
		return d.fetchSOPIN(ctx)
	})
}
