package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file detects a device that still has the factory's SO-PIN, with which anybody who holds the device can set
// a new user PIN. An adopted card may have it, because the node has not initialised that card. The card does not
// report this, and a wrong guess would permanently use up a try, so the node relies on what its operators specify.
//
// The factory's user PIN needs no such check. The driver never sends it, so the device stays locked, and the status
// reports why.

// defaultSOPINWeakness is the part of [Health.Weakness] that reports the factory's SO-PIN.
const defaultSOPINWeakness = "the SO-PIN given to the node is the publicly known default: " +
	"stop the node, run nodectl device pin change --so --config FILE, and update any so-pin-source"

// hasDefaultSOPIN reports whether an operator has entered or configured the factory's SO-PIN as that of the
// device. It sends nothing to the device.
func (d *Device) hasDefaultSOPIN(ctx context.Context) bool {
	d.checkStoredSOPIN.Do(func() { d.defaultSOPINStored = d.isStoredSOPINDefault(ctx) })
	return d.defaultSOPINStored || d.defaultSOPINEntered.Load()
}

// isStoredSOPINDefault reads the configured SO-PIN, and reports whether it is the factory's. It does not read a prompt
// or a file descriptor, which would disturb the operator or consume the SO-PIN that a ceremony needs.
func (d *Device) isStoredSOPINDefault(ctx context.Context) bool {
	if !d.token.SOPINStored || d.token.SOPIN == nil {
		return false
	}
	soPIN, err := d.token.SOPIN(ctx)
	if err != nil { // the file may be on a medium that is mounted only for ceremonies
		return false
	}
	defer soPIN.Wipe()
	return errors.Is(hsm.CheckSOPIN(d.rawDevice, soPIN), hsm.ErrDefaultPIN)
}

// setDefaultSOPINEntered records whether the SO-PIN that an operator has just entered is the factory's. If that
// changes the device's weakness, it requests a probe, which updates the status.
func (d *Device) setDefaultSOPINEntered(isDefault bool) {
	if previous := d.defaultSOPINEntered.Swap(isDefault); previous != isDefault {
		d.RequestProbe()
	}
}
