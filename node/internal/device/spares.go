package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
)

// A spare is a redundant second copy of a key version in the same device. One is left behind, for
// example, if a node is interrupted while it tests a new key's blob by unwrapping it into another slot.
// Spares waste room, so the reconciler deletes them.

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
	d := r.device
	view := r.node.View()
	// ref consists of the key's ID and the version number N. ok is true if view has both version and key.
	version, ok := view.Version(spare.ref.Key, spare.ref.N)
	var key *fsm.Key
	if ok {
		key, ok = view.KeyByID(spare.ref.Key)
	}
	if !ok || !version.State.Live() {
		// The spares of a destroyed version are left to deleteDestroyed.
		d.slots.releaseUnknown(spare.Object.Slot)
		return nil
	}

	public, err := VersionPublicKey(version)
	if err == nil {
		err = d.ProveKey(ctx, spare.Object.Slot, key, version, public)
	}
	switch {
	case err == nil:
		r.node.Logger().Info("upkeep: deleting a second copy of a key from one of the node's own slots",
			"slot", spare.Object.Slot, "key", key.Name, "version", version.N)
		d.slots.DeleteAndRelease(ctx, spare.Object.Slot)
		return nil
	case errors.Is(err, ErrWrongKey):
		// The object is a different key. Typically its creation was retried, and another attempt's key
		// was committed. Such a losing object is called a duplicate, although it is not a copy, and
		// deleteDuplicates deletes it later. The tag records the request and the incarnation in which the
		// object was created. If the object might not be this node's or is from another incarnation,
		// releaseAsDuplicate quarantines it instead.
		d.slots.releaseAsDuplicate(version, spare.Object.Slot, spare.Tag)
		return nil
	}
	d.slots.releaseUnknown(spare.Object.Slot)
	return err
}

// claimSpares acquires exclusive ownership of the slots of all spares whose version has a proven copy
// in the device, and returns their contents. The caller must release each slot.
func (s *SlotTable) claimSpares() []SlotContent {
	s.mu.Lock()
	defer s.mu.Unlock()
	var spares []SlotContent
	// s.loaded holds the proven keys. s.otherSlots holds the entries of all slots but those of the main
	// copy of a key, so it includes the spares.
	for slot, content := range s.otherSlots {
		if content.state == slotSpare && s.loaded.get(content.ref) != nil {
			spares = append(spares, *content)
			s.setLocked(slot, SlotContent{state: slotClaimed, Tag: content.Tag})
		}
	}
	return spares
}
