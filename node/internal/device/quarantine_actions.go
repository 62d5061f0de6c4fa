package device

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const reasonForeign = "it was not made by a custodian"

func notQuarantinedError(slot hsm.Slot) error {
	return local.NotFound("slot %d holds nothing that was kept aside", slot)
}

// findOnlyCopies returns the objects and certificates that would be lost if the device were initialised. A
// device without this cluster's DKEK has no table of slots. There, these are the objects that are
// kept aside.
func (d *Device) findOnlyCopies(ctx context.Context, view *fsm.View, objects []hsm.Object) (aside []QuarantinedObject) {
	known := d.matchListedObjects(ctx, view, objects)
	for _, o := range objects {
		version := known[o.Slot]
		if tag, ours := parseTag(o.Tag); ours && o.Certificate != nil {
			version, _ = view.VersionByRequest(tag.request)
		}
		if certificate, use := classifyCertificate(view, o, version); use == slotQuarantined {
			aside = append(aside, certificate)
		}
		if isSafeToErase(view, o, known[o.Slot]) {
			continue
		}
		tag, ours := parseTag(o.Tag)
		why := "the cluster has no backup of it"
		if original := known[o.Slot]; original != nil {
			why = reasonDestroyed(view, original)
		} else if !ours {
			why = reasonForeign
		}
		aside = append(aside, QuarantinedObject{o.Slot, o.Type, text.Printable(o.Label), tag.Incarnation, why})
	}
	return aside
}

// deleteFromUnusableDevice deletes an only copy in a device that cannot be used: otherwise that device
// could not be initialised. unusable is why it cannot be used.
func (d *Device) deleteFromUnusableDevice(ctx context.Context, slot hsm.Slot, unusable error) error {
	objects, err := d.listObjects(ctx)
	if err != nil {
		return unusable
	}
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(d.findOnlyCopies(ctx, view, objects), func(o QuarantinedObject) bool { return o.Slot == slot }) {
		return notQuarantinedError(slot)
	}
	if err := d.deleteObject(ctx, slot); err != nil {
		return operr.Wrap(err, "delete the object in slot %d", slot)
	}
	return nil
}

// claimQuarantined takes the slot of an object that is kept aside, or that is a copy of a key, if copies
// is set. It refuses if the slot holds no such object any more, or if the state may still lack the
// object's key.
func (s *SlotTable) claimQuarantined(slot hsm.Slot, copies bool) (aside SlotContent, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.otherSlots[slot]
	if c == nil || c.state != slotQuarantined && !(copies && c.state == slotForeignCopy) {
		return SlotContent{}, notQuarantinedError(slot)
	}
	if c.provisional && s.device.node.StateMayBeIncomplete() {
		return SlotContent{}, fmt.Errorf("node: it is not known yet whether the object in slot %d belongs to a key: %w", slot, s.device.node.NotCaughtUpError())
	}
	s.setLocked(slot, SlotContent{state: slotClaimed})
	return *c, nil
}

// DeleteQuarantined deletes an object that was kept aside, or another program's copy of a key. The caller
// has checked that it may.
func (d *Device) DeleteQuarantined(ctx context.Context, slot hsm.Slot) error {
	if err := d.slots.ScanIfNeeded(ctx); err != nil {
		return d.deleteFromUnusableDevice(ctx, slot, err)
	}
	defer d.reconciler.WakeUp() // to report that the object is gone
	if c, use := d.slots.certificateAt(slot); use != 0 && c.Slot == slot {
		// A key's certificate has no entry in the table of slots, so there is nothing to claim.
		if err := d.deleteObject(ctx, slot); err != nil {
			return operr.Wrap(err, "delete the certificate in slot %d", slot)
		}
		return nil
	} else if use == slotQuarantined {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"deleting slot %d would also delete the certificate %q in slot %d: %s", slot, c.Label, c.Slot, c.Why)}
	}
	if _, err := d.slots.claimQuarantined(slot, true); err != nil {
		return err
	}
	if err := d.deleteObject(ctx, slot); err != nil {
		d.slots.releaseUnknown(slot)
		return operr.Wrap(err, "delete the object in slot %d", slot)
	}
	d.slots.ReleaseEmpty(slot)
	return d.Sync(ctx)
}

// WrapQuarantined wraps an object that was kept aside. The object stays in the device.
func (d *Device) WrapQuarantined(ctx context.Context, slot hsm.Slot) (object hsm.Object, blob []byte, err error) {
	if err := d.slots.ScanIfNeeded(ctx); err != nil {
		return object, nil, err
	}
	if c, use := d.slots.certificateAt(slot); use != 0 && c.Slot == slot {
		return object, nil, local.BadRequest("slot %d is a certificate: use nodectl key certificate set", slot)
	}
	objects, err := d.listObjects(ctx)
	if err != nil {
		return object, nil, err
	}
	i := slices.IndexFunc(objects, func(o hsm.Object) bool { return o.Slot == slot })
	if i < 0 {
		return object, nil, notQuarantinedError(slot)
	}
	aside, err := d.slots.claimQuarantined(slot, false) // otherwise it could become a key before it is wrapped
	if err != nil {
		return object, nil, err
	}
	blob, err = withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Wrap(ctx, slot, "") })
	d.slots.releaseWithContent(slot, aside)
	return objects[i], blob, err
}
