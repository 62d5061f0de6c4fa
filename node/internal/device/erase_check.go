package device

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/internal/approval"
)

// ListContents lists what a device would lose by an initialisation. It calls login only if the device
// shows its objects to nobody else.
func ListContents(ctx context.Context, device hsm.Device, login func() error) ([]hsm.Object, error) {
	if peeker, ok := device.(hsm.Peeker); ok {
		if objects, err := peeker.Peek(ctx); !errors.Is(err, hsm.ErrUnsupported) {
			return objects, err
		}
	}
	objects, err := device.List(ctx)
	if errors.Is(err, hsm.ErrNotLoggedIn) {
		if err := login(); err != nil {
			return nil, err
		}
		objects, err = device.List(ctx)
	}
	if errors.Is(err, hsm.ErrNotInitialised) {
		return nil, nil // blank
	}
	return objects, err
}

// listContents is Contents for the node's own device. Only a device with a DKEK can have keys of a
// cluster, whose tags are certain only after a login.
func (d *Device) listContents(ctx context.Context, info hsm.Info) ([]hsm.Object, error) {
	switch {
	case info.State != hsm.Blank && info.State != hsm.SharesMissing:
		return d.listObjects(ctx)
	case devicekind.Named(info.Kind).Software: // nobody else has access to it
		return nil, nil
	}
	return ListContents(ctx, d.rawDevice, func() error { return d.Login(ctx) })
}

// CheckSafeToErase returns an error if something would be lost with the content of the device: the only
// copy of a key, or an object of another program. Every object in the device must be a key whose blob
// is committed, so that it comes back, or one that was destroyed or aborted. See also [Device.CheckMayLoseDKEK].
// It also refuses a device that could not be filled again.
func (d *Device) CheckSafeToErase(ctx context.Context) error {
	d.awaitOrphanSweep(ctx)
	info, err := d.token.Info(ctx)
	if err != nil {
		return err
	}
	objects, err := d.listContents(ctx, info)
	if IsPINError(err) {
		return fmt.Errorf("node: device %s shows what is on it only after a login, so it is not initialised: "+
			"on that node, nodectl device pin unblock gives it the node's PIN: %w", info.Serial, err)
	}
	if err != nil {
		return fmt.Errorf("node: the keys in device %s cannot be listed, so it is not initialised: "+
			"repair it, or if nothing on it is needed, use another one (for a software device, stop the node and delete the file): %w", info.Serial, err)
	}
	if weakness := d.token.CurrentWeakness(ctx); strings.HasPrefix(weakness, devicekind.TakesNoDKEK) {
		return &approval.AbortError{Detail: fmt.Sprintf(
			"device %s is not erased, and must be replaced with another model: %s", info.Serial, weakness)}
	}
	if err := d.CheckMayLoseDKEK(ctx, info); err != nil || len(objects) == 0 {
		return err
	}
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if aside := d.findOnlyCopies(ctx, view, objects); len(aside) > 0 {
		d.slots.markUnexpectedObjects(aside)
		return &approval.AbortError{Detail: fmt.Sprintf("device %s holds in slot %d an object that is nowhere else (%s %q), so it is not initialised: %s",
			info.Serial, aside[0].Slot, cmp.Or(aside[0].Type, "unknown type"), aside[0].Label, d.onlyCopiesHint(info, aside))}
	}
	return nil
}

// onlyCopiesHint says what to do about objects that prevent an initialisation.
func (d *Device) onlyCopiesHint(info hsm.Info, aside []QuarantinedObject) string {
	decide := "adopt or delete what nodectl device aside --node " + d.node.Name() + " lists"
	foreign := slices.ContainsFunc(aside, func(o QuarantinedObject) bool { return o.Why == reasonForeign })
	if devicekind.Named(info.Kind).SharedWithOthers && hsm.NeedsSOPIN(d.rawDevice) && foreign {
		return "to keep what other programs have there, add initialised=yes to the device's URI and restart its node; otherwise " + decide
	}
	return decide + ", or wipe the device by hand"
}
