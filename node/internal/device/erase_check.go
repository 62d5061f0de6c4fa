package device

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
)

// Initialising a device erases it. A key can be loaded again from its wrapped key in the replicated state,
// but a device may also hold objects that exist nowhere else, such as the keys of another program. Such an
// object is called an only copy. The checks in this file prevent a ceremony from erasing one.

// ListContents returns the objects that a device would lose if it were initialised. It calls login
// only if the device cannot be listed without one. A device that is not initialised has no objects.
func ListContents(ctx context.Context, device hsm.Device, login func() error) ([]hsm.Object, error) {
	// Peek lists the objects without a login, on the devices that support it.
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
	mayHaveDKEK := info.State != hsm.Blank && info.State != hsm.SharesMissing
	switch {
	case mayHaveDKEK:
		// The device may hold a cluster's keys. They are recognised by the tags that nodes store with
		// them ([ObjectTag]). Tags can be read reliably only after a login, which listObjects performs if
		// needed.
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
//   - The device holds the only copy of an object. A key whose wrapped key is committed does not count.
//     Nor does an object that a node created for a key that is now destroyed, or whose creation this
//     process began and aborted.
//   - The device could not be given a DKEK again afterwards.
//   - A rekey still needs the DKEK in the device. See [Device.CheckDKEKErasable].
func (d *Device) CheckSafeToErase(ctx context.Context) error {
	// A failed key creation leaves an object behind, which would count as an only copy. Wait briefly for
	// the background task that deletes such objects.
	d.awaitOrphanSweep(ctx)

	info, err := d.token.Info(ctx)
	if err != nil {
		return err
	}
	objects, err := d.listContents(ctx, info)
	if IsPINError(err) {
		return cause.ErasureNeedsLogin.New(
			"node: refusing to erase device %s, because its keys cannot be listed without a login: %w", info.Serial, err)
	}
	if err != nil {
		return fmt.Errorf("node: refusing to erase device %s, because its keys cannot be listed: "+
			"repair it, or if nothing on it is needed, use another one "+
			"(for a software device, stop the node and delete the file): %w", info.Serial, err)
	}

	// A driver describes a device's weakness in a text. The prefix TakesNoDKEK means that the device
	// works now, but that the driver would refuse to load a DKEK into it once it is erased.
	if weakness := d.token.CurrentWeakness(ctx); strings.HasPrefix(weakness, devicekind.TakesNoDKEK) {
		return &approval.AbortError{Detail: fmt.Sprintf(
			"device %s is not erased, and must be replaced with another model: %s", info.Serial, weakness)}
	}
	if err := d.CheckDKEKErasable(ctx, info); err != nil {
		return err
	}
	return d.checkNoOnlyCopies(ctx, info, objects)
}

// checkNoOnlyCopies returns an [OnlyCopiesError] if any of the device's objects is an only copy according to
// the latest replicated state.
func (d *Device) checkNoOnlyCopies(ctx context.Context, info hsm.Info, objects []hsm.Object) error {
	if len(objects) == 0 {
		return nil
	}

	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	onlyCopies := d.findOnlyCopies(ctx, view, objects)
	if len(onlyCopies) == 0 {
		return nil
	}

	// The error refers the operator to "nodectl device aside", which lists the quarantined objects from the
	// [SlotTable], the node's record of the device's contents. Another program may have added these objects
	// after the table was filled, so have the table examine their slots.
	d.slots.markUnexpectedObjects(onlyCopies)

	first := onlyCopies[0]
	abortErr := &approval.AbortError{Detail: fmt.Sprintf(
		"device %s has the only copy of the object in slot %d (%s %q), so it is not initialised: %s",
		info.Serial, first.Slot, cmp.Or(first.Type, "unknown type"), first.Label,
		d.onlyCopiesHint(info, onlyCopies))}
	const maxOthersBytes = fsm.MaxReasonLen / 3 // the names are only one part of a message
	return &OnlyCopiesError{AbortError: abortErr, Others: nameObjects(onlyCopies[1:], maxOthersBytes)}
}

// An OnlyCopiesError reports that erasing a device would lose objects. Its text names the first of them.
type OnlyCopiesError struct {
	*approval.AbortError
	Others string // the names of the remaining objects; a long list ends with a count
}

func (e *OnlyCopiesError) Unwrap() error { return e.AbortError }

// onlyCopiesHint returns advice for the operator on the objects that prevent the device from being
// erased.
func (d *Device) onlyCopiesHint(info hsm.Info, onlyCopies []QuarantinedObject) string {
	adoptOrDelete := hints.For(cause.OnlyCopiesOnDevice, d.node.Name())
	hasForeign := slices.ContainsFunc(onlyCopies, func(o QuarantinedObject) bool { return o.Why == reasonForeign })
	// Some kinds of device can be shared with other programs. The setting initialised=yes makes the node
	// preserve their objects. A device with that setting needs no SO-PIN, so NeedsSOPIN shows that the
	// setting is not in use yet.
	couldPreserveForeign := devicekind.Named(info.Kind).SharedWithOthers && hsm.NeedsSOPIN(d.rawDevice)
	if couldPreserveForeign && hasForeign {
		return "to keep what other programs have there, " +
			"add initialised=yes to the device's URI and restart its node; otherwise " + adoptOrDelete
	}
	return adoptOrDelete + ", or wipe the device by hand"
}
