package device

import (
	"context"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// An orphan or a duplicate from an earlier process is usually the leftover of a crash. But an acknowledged key
// looks the same once the log has lost its last entries, and the object is then the key's only copy. The node
// therefore either quarantines such an object, or saves its wrapped key in a file before it deletes the object.

// slotsPerQuarantinedOrphan limits the share of a device that crashes can fill: 8 of a card's 255 slots.
const slotsPerQuarantinedOrphan = 31

// shouldQuarantine reports whether an orphan is to stay in the device, where the operator sees it and no removal
// or rekey can overlook it. That applies to a sole member, whose log can lose a key through one damaged write, as
// long as the device can spare the slot.
func (d *Device) shouldQuarantine(view *fsm.View, orphan taggedSlot) bool {
	if view.Count(fsm.TableMembers) > 1 || d.creations.hasCreated(orphan.tag.request, orphan.slot) {
		return false
	}
	objects := d.slots.Summary()
	return len(objects.Quarantined) < objects.Slots/slotsPerQuarantinedOrphan
}

// preserveOrphan saves the wrapped key of an orphan or duplicate that is about to be deleted, unless this process
// created the object. The caller must have claimed the object's slot. If preserveOrphan fails, it ends that claim
// and quarantines the object, which the caller must not delete.
func (d *Device) preserveOrphan(ctx context.Context, orphan taggedSlot, label string, keyType hsm.KeyType) error {
	slot, tag := orphan.slot, orphan.tag
	if d.creations.hasCreated(tag.request, slot) {
		return nil
	}
	// The name is the same in every attempt. It shows the type, which the import of a bare blob requires.
	label = strings.ReplaceAll(label, "/", "_")
	file := fmt.Sprintf("orphans/%v-%d-%d-%s.%s", tag.request, tag.index, slot, label, keyType)
	blob, err := d.Wrap(ctx, slot, "" /* the device's default format */)
	if err == nil {
		err = d.node.Files().Write(file, blob)
	}
	if err != nil {
		d.slots.releaseQuarantined(slot, tag, "it belongs to no key, but could not be saved to a file")
		return fmt.Errorf("node: cannot save the object in slot %d before deleting it: %w", slot, err)
	}
	d.node.Logger().Warn("device: saved the wrapped key of an unused object in the data directory; "+
		hints.For(cause.OrphanSaved), "file", file)
	return nil
}
