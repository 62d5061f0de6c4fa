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

// ListContents returns the objects that a device would lose if it were initialised. It calls login
// only if the device cannot be listed without one. A device that is not initialised has no objects.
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
		return nil, nil
	}
	return objects, err
}

// listContents is like [ListContents] for the node's own device, whose current state is info.
func (d *Device) listContents(ctx context.Context, info hsm.Info) ([]hsm.Object, error) {
	switch {
	case info.State != hsm.Blank && info.State != hsm.SharesMissing:
		// The device may hold a cluster's keys. They are recognised by their tags, which can be read
		// reliably only after a login.
		return d.listObjects(ctx)
	case devicekind.Named(info.Kind).Software:
		// Without a DKEK, the device holds none of a cluster's keys, and no other program has access
		// to a software device.
		return nil, nil
	}
	return ListContents(ctx, d.rawDevice, func() error { return d.Login(ctx) })
}

// CheckSafeToErase returns an error if the device must not be erased, or if that cannot be
// determined. The error is an [approval.AbortError], which aborts a ceremony, in these cases:
//
//   - The device holds the only copy of an object. The cluster's keys are safe to erase if their
//     wrapped keys are committed, and so are the node's objects of destroyed keys and aborted
//     requests.
//   - The device could not be given a DKEK again afterwards.
//   - A rekey still needs the DKEK in the device. See [Device.CheckDKEKErasable].
func (d *Device) CheckSafeToErase(ctx context.Context) error {
	// The object of a failed key creation would count as an only copy until it is cleaned up.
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
			"repair it, or if nothing on it is needed, use another one "+
			"(for a software device, stop the node and delete the file): %w", info.Serial, err)
	}

	if weakness := d.token.CurrentWeakness(ctx); strings.HasPrefix(weakness, devicekind.TakesNoDKEK) {
		return &approval.AbortError{Detail: fmt.Sprintf(
			"device %s is not erased, and must be replaced with another model: %s", info.Serial, weakness)}
	}
	if err := d.CheckDKEKErasable(ctx, info); err != nil {
		return err
	}
	if len(objects) == 0 {
		return nil
	}

	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if onlyCopies := d.findOnlyCopies(ctx, view, objects); len(onlyCopies) > 0 {
		// Another program may have added these objects since the last scan. The slot table must learn
		// of them, or the command in the hint would not list them.
		d.slots.markUnexpectedObjects(onlyCopies)
		first := onlyCopies[0]
		return &approval.AbortError{Detail: fmt.Sprintf(
			"device %s holds in slot %d an object that is nowhere else (%s %q), so it is not initialised: %s",
			info.Serial, first.Slot, cmp.Or(first.Type, "unknown type"), first.Label,
			d.onlyCopiesHint(info, onlyCopies))}
	}
	return nil
}

// onlyCopiesHint returns advice for the operator on the objects that prevent the device from being
// erased.
func (d *Device) onlyCopiesHint(info hsm.Info, onlyCopies []QuarantinedObject) string {
	adoptOrDelete := "adopt or delete what nodectl device aside --node " + d.node.Name() + " lists"
	hasForeign := slices.ContainsFunc(onlyCopies, func(o QuarantinedObject) bool { return o.Why == reasonForeign })
	// Some kinds of device can be shared with other programs if the node does not initialise them. A
	// device that is already configured that way needs no SO-PIN.
	if devicekind.Named(info.Kind).SharedWithOthers && hsm.NeedsSOPIN(d.rawDevice) && hasForeign {
		return "to keep what other programs have there, " +
			"add initialised=yes to the device's URI and restart its node; otherwise " + adoptOrDelete
	}
	return adoptOrDelete + ", or wipe the device by hand"
}
