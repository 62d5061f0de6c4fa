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

// An object in the device is quarantined if the cluster cannot account for it,
// for example because another program created it. The node deletes such an object by itself only if it
// belongs to an aborted request or a destroyed version (see matchRequest). This file implements what an
// operator can do with it: delete it, or wrap it so that the cluster can adopt (import) it as a key.
//
// The node normally finds these objects by a scan, which lists the device and records the content of each
// slot in the [SlotTable]. To work on an object, the node claims its slot in the table, which excludes
// other operations. When it releases the slot, it records what the slot now holds.
//
// Another program may have stored an X.509 certificate with a key. The certificate has a slot number of
// its own, and can be quarantined even if the key is not (see classifyCertificate).

// reasonForeign is the reason shown for a quarantined object that has no valid [ObjectTag], the mark
// that a node puts on the objects it creates.
const reasonForeign = "it was not made by a custodian"

func notQuarantinedError(slot hsm.Slot) error {
	return local.NotFound("slot %d does not hold a quarantined object", slot)
}

// findOnlyCopies returns those of the listed objects, and of the certificates stored with them, that
// would be lost if the device were erased. It may compute MACs or signatures in the device to
// identify keys.
//
// It does not need the [SlotTable], so it also works for a device without the cluster's DKEK, which
// cannot be scanned. In such a device, the result serves as the list of quarantined objects.
func (d *Device) findOnlyCopies(
	ctx context.Context, view *fsm.View, objects []hsm.Object,
) (onlyCopies []QuarantinedObject) {
	// A node recognises its keys by their tags. An object without a tag can still be a copy of one of the
	// cluster's key versions. untaggedVersions maps the slot of each such object to that version.
	untaggedVersions := d.matchListedObjects(ctx, view, objects)
	for _, object := range objects {
		tag, tagged := parseTag(object.Tag)

		// First the certificate, which can be an only copy even if its key has a backup.
		version := untaggedVersions[object.Slot]
		if tagged && object.Certificate != nil {
			version, _ = view.VersionByRequest(tag.request)
		}
		if cert, state := classifyCertificate(view, object, version); state == slotQuarantined {
			onlyCopies = append(onlyCopies, cert)
		}

		// Then the object itself.
		if d.isSafeToErase(ctx, view, object, untaggedVersions[object.Slot]) {
			continue
		}
		reason := "the cluster has no backup of it"
		if match := untaggedVersions[object.Slot]; match != nil {
			// The cluster knows this key, yet it is not safe to erase. That means that the cluster has
			// destroyed its version, or at least has no backup of it.
			reason = reasonDestroyed(view, match)
		} else if !tagged {
			reason = reasonForeign
		}
		onlyCopies = append(onlyCopies, QuarantinedObject{
			Slot:        object.Slot,
			Type:        object.Type,
			Label:       text.SanitiseLabel(object.Label),
			Incarnation: tag.Incarnation,
			Why:         reason,
		})
	}
	return onlyCopies
}

// deleteFromUnusableDevice deletes a quarantined object from a device that could not be scanned into
// the slot table, for example because it has a foreign DKEK. Without this, the object would prevent
// the device from ever being initialised. If the device cannot even be listed, it returns scanErr,
// the error of the scan.
func (d *Device) deleteFromUnusableDevice(ctx context.Context, slot hsm.Slot, scanErr error) error {
	objects, err := d.listObjects(ctx)
	if err != nil {
		return scanErr
	}
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	onlyCopies := d.findOnlyCopies(ctx, view, objects)
	if !slices.ContainsFunc(onlyCopies, func(o QuarantinedObject) bool { return o.Slot == slot }) {
		return notQuarantinedError(slot)
	}
	if err := d.deleteObject(ctx, slot); err != nil {
		return operr.Wrap(err, "delete the object in slot %d", slot)
	}
	return nil
}

// claimQuarantined acquires exclusive ownership of the slot of a quarantined object, and returns the
// slot's content. The caller must release the slot. If allowForeignCopy is set, the object may also
// be another program's copy of one of the cluster's keys.
func (s *SlotTable) claimQuarantined(slot hsm.Slot, allowForeignCopy bool) (content SlotContent, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.otherSlots[slot]
	if c == nil {
		return SlotContent{}, notQuarantinedError(slot)
	}
	claimable := c.state == slotQuarantined || (allowForeignCopy && c.state == slotForeignCopy)
	if !claimable {
		return SlotContent{}, notQuarantinedError(slot)
	}
	// A provisional quarantine means that the state had no key for the object. If the node is still
	// catching up with the log, that key may yet appear.
	if c.provisional && s.device.node.StateMayBeIncomplete() {
		return SlotContent{}, fmt.Errorf("node: cannot determine yet whether slot %d holds a key of this cluster: %w",
			slot, s.device.node.NotCaughtUpError())
	}
	s.setLocked(slot, SlotContent{state: slotClaimed})
	return *c, nil
}

// DeleteQuarantined deletes the object in slot on behalf of an operator. The caller must have authorised
// the deletion. The object must be one of these:
//
//   - a quarantined object or certificate
//   - a certificate of which the cluster has a renewal
//   - another program's copy of one of the cluster's keys
//
// Deleting a key also deletes the certificate that is stored with it. DeleteQuarantined therefore refuses
// to delete a key whose certificate is quarantined.
//
// If the device is unusable or cannot be scanned, the rules are simpler. Exactly the objects that
// findOnlyCopies returns can be deleted, even a key with a certificate.
func (d *Device) DeleteQuarantined(ctx context.Context, slot hsm.Slot) error {
	if err := d.slots.ScanIfNeeded(ctx); err != nil {
		return d.deleteFromUnusableDevice(ctx, slot, err)
	}
	defer d.reconciler.WakeUp() // to report to the cluster that the object is gone

	// certificateAt finds a certificate by its own slot or by the slot of its key. certState is
	// slotQuarantined if the cluster has neither the certificate nor a renewal of it.
	cert, certState := d.slots.certificateAt(slot)
	if certState != noCertificateAtRisk && cert.Slot == slot {
		// A key's certificate has no entry in the slot table, so there is nothing to claim.
		if err := d.deleteObject(ctx, slot); err != nil {
			return operr.Wrap(err, "delete the certificate in slot %d", slot)
		}
		return nil
	}
	if certState == slotQuarantined {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
			"deleting slot %d would also delete the certificate %q in slot %d: %s",
			slot, cert.Label, cert.Slot, cert.Why)}
	}

	if _, err := d.slots.claimQuarantined(slot, true /* allowForeignCopy */); err != nil {
		return err
	}
	if err := d.deleteObject(ctx, slot); err != nil {
		d.slots.releaseUnknown(slot)
		return operr.Wrap(err, "delete the object in slot %d", slot)
	}
	d.slots.ReleaseEmpty(slot)
	return d.Sync(ctx)
}

// WrapQuarantined returns the description of a quarantined object, and its key wrapped under the
// device's DKEK. The object stays in the device and remains quarantined.
func (d *Device) WrapQuarantined(ctx context.Context, slot hsm.Slot) (object hsm.Object, blob []byte, err error) {
	if err := d.slots.ScanIfNeeded(ctx); err != nil {
		return object, nil, err
	}
	if cert, certState := d.slots.certificateAt(slot); certState != noCertificateAtRisk && cert.Slot == slot {
		return object, nil, local.BadRequest("slot %d is a certificate, not a key; %s", slot, cert.Why)
	}
	objects, err := d.listObjects(ctx)
	if err != nil {
		return object, nil, err
	}
	i := slices.IndexFunc(objects, func(o hsm.Object) bool { return o.Slot == slot })
	if i < 0 {
		return object, nil, notQuarantinedError(slot)
	}

	// Without the claim, the slot could be emptied and reused for another key before it is wrapped.
	content, err := d.slots.claimQuarantined(slot, false /* allowForeignCopy */)
	if err != nil {
		return object, nil, err
	}
	blob, err = withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
		const defaultBlobKind = "" // the device chooses the format
		return device.Wrap(ctx, slot, defaultBlobKind)
	})
	d.slots.releaseWithContent(slot, content)
	return objects[i], blob, err
}
