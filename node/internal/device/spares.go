package device

import (
	"context"
	"errors"
)

// A spare is a redundant second copy of a key version in the same device. One is left behind, for
// example, if a node is interrupted while it tests a new key's blob by unwrapping it into another slot.
// Spares waste slots, so the [Reconciler] deletes them in the background.

// deleteSpares deletes the spares of the versions that have a proven copy in the device.
func (r *Reconciler) deleteSpares(ctx context.Context) error {
	var errs []error
	// Continue after an error, because every claimed slot must be released.
	for _, spare := range r.device.slots.claimSpares() {
		err := r.deleteSpare(ctx, spare)
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// deleteSpare deletes one spare. The caller must have claimed its slot, and deleteSpare releases it.
//
// A scan of the device matches an object to its version only by metadata. The object could be a
// different key, of which there is no backup. The device must therefore prove that the object is the
// version's key. There are three outcomes:
//
//   - The proof succeeds, and the object is deleted.
//   - The object is a different key. It is no longer a spare, and stays in the device for now.
//   - No proof is possible. The slot is released as unknown, and the next scan classifies it again.
func (r *Reconciler) deleteSpare(ctx context.Context, spare SlotContent) error {
	d, slot := r.device, spare.Object.Slot
	view := r.node.View()
	version, hasVersion := view.Version(spare.ref.Key, spare.ref.N)
	key, hasKey := view.KeyByID(spare.ref.Key)
	if !hasVersion || !hasKey || !version.State.Live() {
		// The spares of a destroyed version are left to deleteDestroyed.
		d.slots.releaseUnknown(slot)
		return nil
	}
	public, err := VersionPublicKey(version)
	if err != nil {
		d.slots.releaseUnknown(slot)
		return err
	}

	err = d.ProveKey(ctx, slot, key, version, public)
	switch {
	case err == nil:
		r.node.Logger().Info("upkeep: deleting a duplicate copy of a key from the device",
			"slot", slot, "key", key.Name, "version", version.N)
		d.slots.DeleteAndRelease(ctx, slot)
		return nil
	case errors.Is(err, ErrWrongKey):
		// Typically the key's creation was retried, and another attempt's key was committed.
		// releaseAsDuplicate marks the losing attempt's object for a later deletion, or quarantines the
		// object if it might not be this node's or is from another incarnation.
		d.slots.releaseAsDuplicate(version, slot, spare.Tag)
		return nil
	}
	d.slots.releaseUnknown(slot)
	return err
}

// claimSpares acquires exclusive ownership of the slots of all spares whose version has a proven copy
// in the device, and returns their contents. The caller must release each slot. It skips the slots whose
// deletion is paused.
func (s *SlotTable) claimSpares() []SlotContent {
	s.mu.Lock()
	defer s.mu.Unlock()
	var spares []SlotContent
	// s.loaded holds the proven keys. s.otherSlots holds the entries of all slots but those of the main
	// copy of a key, so it includes the spares.
	for slot, content := range s.otherSlots {
		isRedundant := content.state == slotSpare && s.loaded.get(content.ref) != nil
		if isRedundant && s.device.writes.Check(deleteTask(slot)) == nil {
			spares = append(spares, *content)
			s.setLocked(slot, SlotContent{state: slotClaimed, Tag: content.Tag})
		}
	}
	return spares
}
