package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// A node tags each object that it creates in its device with the ID of the request and the cluster's
// incarnation (see [ObjectTag]). If a node fails while it is creating a key, the client retries on
// another node with the same request ID. Both devices may then hold an object that is tagged with that
// ID, but only one of the objects becomes the key. The other is called a duplicate. Despite the name, a
// duplicate holds a different key: only the request is the same.
//
// The object of a failed creation, called an orphan, is normally deleted after the node has committed an
// [fsm.Abort] of its request. That is impossible for a duplicate, because the replicated state refuses to
// abort a request that has created a key. It is also unnecessary. A request creates at most one key, so the
// committed version shows that the duplicate will never become one. It may have been one in entries that the log
// has lost, however, so it is preserved like an orphan ([Device.preserveOrphan]).
//
// In this file, a proof is a test in which the device uses an object to show that it is a particular key
// ([Device.ProveKey]). To claim a slot is to acquire exclusive ownership of it in the [SlotTable].

// classifyDuplicateLocked classifies an object that appeared to be a key version but is a different
// key, and returns the updated content of its slot. content.state must be slotQuarantined, and the
// caller must hold s.mu.
//
// The object counts as a duplicate, which may be deleted, only if this node can have created it in
// the cluster's current incarnation. Otherwise it is quarantined.
func (s *SlotTable) classifyDuplicateLocked(view *fsm.View, content SlotContent) SlotContent {
	if content.Tag == (ObjectTag{}) { // an untagged object may belong to another program
		content.state, content.reason = slotQuarantined, reasonForeign
		return content
	}
	// classifyOrphanLocked returns slotOrphan if this node reserved the slot for its own objects, and the
	// tag is from the current incarnation. A duplicate must meet the same conditions.
	content = s.classifyOrphanLocked(view, content)
	if content.state == slotOrphan {
		content.state = slotDuplicate
	}
	return content
}

// isOtherKey reports whether a tagged object holds a different key than version. version is the one that
// view has for the request in the tag.
//
// The two can differ after the cluster was restored from a backup. The restore may have lost the key that
// the request created, and a repeat of the request then creates a second key. The object may be the only
// copy of the first key, on which a client may rely.
//
// An object with a public key is compared by that key. For any other object, the [SlotTable] or the
// incarnation decides if possible. The last resort is a proof, and the object then counts as a different
// key unless the proof succeeds.
func (d *Device) isOtherKey(
	ctx context.Context, view *fsm.View, object hsm.Object, tag ObjectTag, version *fsm.Version,
) bool {
	key, ok := view.KeyByID(version.Key)
	if !ok || (object.Type != "" && object.Type != key.Type) {
		return true
	}
	if object.Public != nil {
		return !publicKeyMayMatch(object, version)
	}
	switch state := d.slots.stateOf(object.Slot, tag); {
	case state == slotQuarantined:
		// The node could not account for the object, so it must not be treated as a copy of the version.
		return true
	case state == slotLoaded || tag.Incarnation == view.Incarnation():
		// A loaded key is already proven. An object that was created since the last restore is
		// assumed to be the version's key.
		return false
	}
	public, err := VersionPublicKey(version)
	if err != nil {
		return true
	}
	proofErr := d.ProveKey(ctx, object.Slot, key, version, public)
	return proofErr != nil
}

// stateOf returns the state of a slot, or slotUnknown if the table has no object with that tag there.
func (s *SlotTable) stateOf(slot hsm.Slot, tag ObjectTag) slotState {
	s.mu.Lock()
	defer s.mu.Unlock()
	if content := s.contentLocked(slot); s.valid && content != nil && content.Tag == tag {
		return content.state
	}
	return slotUnknown
}

// releaseAsDuplicate releases a slot that the caller has claimed, after a proof has shown that the
// object in it is not the key of version. The object becomes a duplicate or is quarantined.
func (s *SlotTable) releaseAsDuplicate(version *fsm.Version, slot hsm.Slot, tag ObjectTag) {
	view := s.device.node.View()
	s.mu.Lock()
	// The claim is stale if the device may have been erased or replaced since it was made. The slot is then
	// released with unknown content.
	if stale := s.releaseIfStaleLocked(slot); !stale {
		content := s.classifyDuplicateLocked(view, SlotContent{
			state:  slotQuarantined,
			Tag:    tag,
			ref:    version.Ref(),
			Object: hsm.Object{Slot: slot, Attributes: hsm.Attributes{Tag: tag.Bytes()}},
		})
		s.setLocked(slot, content)
	}
	s.mu.Unlock()
	s.device.reconciler.WakeUp()
}

// claimDuplicate acquires exclusive ownership of a duplicate's slot. It returns false if the slot no
// longer holds that duplicate.
func (s *SlotTable) claimDuplicate(dup taggedSlot) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	content := s.otherSlots[dup.slot]
	if content == nil || content.state != slotDuplicate || content.Tag != dup.tag {
		return false
	}
	s.setLocked(dup.slot, SlotContent{state: slotClaimed, Tag: dup.tag})
	return true
}

// deleteDuplicates checks the duplicates in the device against the latest state, and deletes them. It
// skips those whose request this process is still working on, and those whose deletion is paused.
func (r *Reconciler) deleteDuplicates(ctx context.Context) error {
	slots := r.device.slots
	duplicates := slots.slotsInState(slotDuplicate)
	if len(duplicates) == 0 {
		return nil
	}
	if err := r.checkMayDelete(ctx); err != nil {
		return err
	}
	view, err := r.node.LatestView(ctx)
	if err != nil {
		return err
	}

	var errs []error
	for _, dup := range duplicates {
		if r.device.creations.isInFlight(dup.tag.request) || r.device.writes.Check(deleteTask(dup.slot)) != nil {
			continue
		}
		if claimed := slots.claimDuplicate(dup); claimed {
			err := r.deleteDuplicate(ctx, view, dup)
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// deleteDuplicate deletes one duplicate, provided that the version of its request is destroyed or a
// proof in the device shows that the object is a different key. The caller must have claimed the
// slot, and deleteDuplicate releases it.
//
// If the Raft log may have lost the entries about the object ([Reconciler.isNewerThanLog]), the object is
// quarantined instead. If it is retained for any other reason, the slot is released as unknown, so that the
// node lists the device and classifies the object again.
func (r *Reconciler) deleteDuplicate(ctx context.Context, view *fsm.View, dup taggedSlot) error {
	d := r.device
	version, ok := view.VersionByRequest(dup.tag.request)
	if !ok {
		d.slots.releaseUnknown(dup.slot)
		return nil
	}
	key, ok := view.KeyByID(version.Key)
	if !ok {
		d.slots.releaseUnknown(dup.slot)
		return nil
	}
	if r.isNewerThanLog(dup) {
		// The log was restored from an old copy, and the object may have been a key in the lost part.
		d.slots.releaseQuarantined(dup.slot, dup.tag, reasonNewerThanLog)
		return nil
	}

	if version.State.Live() {
		public, err := VersionPublicKey(version)
		if err == nil {
			err = d.ProveKey(ctx, dup.slot, key, version, public)
		}
		if !errors.Is(err, ErrWrongKey) { // the proof was impossible, or the object is the key after all
			d.slots.releaseUnknown(dup.slot)
			return err
		}
	} else if err := r.membership.Log.SyncAppliedIndex(view.Index()); err != nil {
		// The version is destroyed. The object is either a duplicate or the destroyed key, so no proof is
		// needed. But unless the Destroy is persisted as applied, the node could delete the object and then
		// restart from a log without the Destroy.
		d.slots.releaseUnknown(dup.slot)
		return err
	}

	if err := d.preserveOrphan(ctx, dup, KeyLabel(key.Name, version.N), key.Type); err != nil {
		return err
	}
	r.node.Logger().Info("upkeep: deleting an unused object that a repeated key creation left in the device",
		"slot", dup.slot, "key", key.Name, "version", version.N)
	d.slots.DeleteAndRelease(ctx, dup.slot)
	return nil
}
