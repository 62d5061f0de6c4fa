package device

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// This file contains the device calls that load a DKEK: [Device.Initialise] erases the device, and
// [Device.ImportShare] then passes it the shares one at a time.
//
// A probe ([Device.Probe]) queries the device's state, usually in the background, and records whether the
// device is usable. Both calls change that state, so they exclude probes meanwhile and request one afterwards.
//
// d.token and d.rawDevice are the same HSM. d.token wraps it to record metrics, which hides the driver's
// optional interfaces, so checks such as [hsm.NeedsSOPIN] use d.rawDevice.

// Initialise erases the device, sets its label, and prepares it for a DKEK with the given number of
// shares. The caller must have made sure that no key is lost; see [Device.CheckSafeToErase].
//
// A PKCS #11 token that its owner has already initialised is a special case. It needs no SO-PIN
// ([hsm.NeedsSOPIN] is false), and it retains its user PIN and the objects of other programs.
//
// If an operator has entered an SO-PIN, Initialise uses it once and discards it. It sends the SO-PIN only
// if [RejectedPINs.SendIfSafe] finds no risk of blocking the device.
//
// Initialise calls beforeErase immediately before it sends the command. If it fails without having called
// beforeErase, the device has not been erased.
func (d *Device) Initialise(ctx context.Context, label string, shares int, beforeErase func()) error {
	// Never erase the device of a fenced node, which is one that a recovery has declared lost. The cluster
	// continued without that node, so its device may hold the only copy of a key.
	if err := d.node.FencedErr(); err != nil {
		return err
	}
	info, err := d.token.Info(ctx)
	if err != nil {
		return fmt.Errorf("node: initialise device: %w", err)
	}
	// An attestation is a card's signed statement that it generated a key. The card may hold the only
	// copies of its attestations, so save them before they are erased.
	if info.State == hsm.Ready {
		if err := d.attestations.saveFromCard(ctx, info.Serial); err != nil {
			return fmt.Errorf("node: initialise device: %w", err)
		}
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

	// A device that needs no SO-PIN checks the user PIN instead. Log in first, so that a wrong user
	// PIN is recorded and not sent again.
	if !hsm.NeedsSOPIN(d.rawDevice) {
		if err := d.Login(ctx); err != nil {
			return fmt.Errorf("node: initialise device: %w", err)
		}
	}

	erase := func() error {
		beforeErase()
		d.markErased()
		return d.token.Initialise(ctx, hsm.InitOptions{Label: label, PIN: pin, SOPIN: soPIN, Shares: shares})
	}
	// A concurrent probe could still see the old DKEK after markErased, and mark the device as usable again.
	if err := d.probeLock.Acquire(ctx); err != nil {
		return err
	}
	err = d.rejectedPINs.SendIfSafe(ctx, d.token, SOPINKind, soPIN, erase)
	d.probeLock.Release()
	d.recordSOPINResult(err)
	if err != nil {
		// If the device refused the command, it still has its keys. A probe puts it back into use.
		_, _ = d.Probe(ctx)
		return fmt.Errorf("node: initialise device: %w", err)
	}

	// Initialising normally sets the user PIN, so the record of rejected user PINs is obsolete. A device
	// that needs no SO-PIN retains its PIN, so the PINs that it has rejected are still wrong.
	if hsm.NeedsSOPIN(d.rawDevice) {
		serial := d.querySerial(ctx)
		return d.rejectedPINs.clearUserPINs(serial)
	}
	return nil
}

// markErased takes the device out of use until a probe finds a complete DKEK in it. The caller must
// hold d.probeLock.
func (d *Device) markErased() {
	if last := d.health.Load(); last != nil && last.Err == nil {
		h := *last
		h.Err = ErrDeviceBlank
		d.health.Store(&h)
	}
	d.slots.Invalidate()
	d.eraseCount.Add(1)
	d.writes.recordErasure()
}

// errProvisioning is wrapped by the error of [Device.RekeyProvisionErr], and ends its message.
var errProvisioning = errors.New("is being provisioned")

// RekeyProvisionErr returns an error that wraps [ErrRekey] if a rekey is in progress and an approved
// ceremony is provisioning this device. Otherwise it returns nil. Callers use it to explain why the
// device is temporarily blank.
func (d *Device) RekeyProvisionErr(view *fsm.View) error {
	// ProvisionApprovalIndex returns 0 unless an open and approved ceremony is provisioning the node's device.
	if _, rekeying := view.FormerSharing(); !rekeying || survey.ProvisionApprovalIndex(view, d.node.ID()) == 0 {
		return nil
	}
	return fmt.Errorf("%w, and device %s %w", ErrRekey, d.Serial(), errProvisioning)
}

// ImportShare passes one share of the DKEK to the device, and returns the resulting status.
func (d *Device) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	// A concurrent probe could combine responses from before and after the import.
	if err := d.probeLock.Acquire(ctx); err != nil {
		return hsm.DKEKStatus{}, err
	}
	defer d.probeLock.Release()
	defer d.RequestProbe()
	return withLogin(ctx, d, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.ImportShare(ctx, share) })
}

// DKEKStatus queries how many shares the device is still missing, and the check value of its DKEK.
func (d *Device) DKEKStatus(ctx context.Context) (hsm.DKEKStatus, error) {
	return withLogin(ctx, d, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.DKEK(ctx) })
}

// listObjects lists all objects in the device.
func (d *Device) listObjects(ctx context.Context) ([]hsm.Object, error) {
	return d.listUnlessPaused(ctx, func(device hsm.Device) ([]hsm.Object, error) { return device.List(ctx) })
}

// CheckInitPINs checks the PINs that Initialise would use, without sending them to the device. See
// [RejectedPINs.CheckInitPINs].
func (d *Device) CheckInitPINs(ctx context.Context) error {
	peekSOPIN := func(ctx context.Context) (*hsm.Secret, error) {
		// fetchSOPIN would consume an entered SO-PIN, which Initialise still needs.
		if entered := d.enteredSOPIN.Load(); entered != nil {
			return entered.Clone(), nil
		}
		return d.fetchSOPIN(ctx)
	}
	return d.rejectedPINs.CheckInitPINs(ctx, d.rawDevice, d.fetchPIN, peekSOPIN)
}
