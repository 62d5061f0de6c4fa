package device

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// This file grants and ends claims on the slots of a [SlotTable]. A claim is an operation's exclusive
// ownership of a slot, which lets the operation add or delete an object without holding the table's lock.
// The operation ends the claim by stating what the slot now holds.
//
//   - A scan lists the device's objects and makes the table valid. [SlotTable.Invalidate] discards the
//     result when the device fails or changes, but claims remain.
//   - A slot is free if it is empty and reserved. The node reserves slots in batches and records them on
//     disk, to distinguish its own objects from those of other programs.
//   - A key is loaded once the device has proven it, and is idle while no operation holds a reference to
//     it. An idle key may be evicted, since it can be loaded again from its blob (wrapped key).

// errDeviceFull indicates that the device has no capacity for a key, and that eviction is either not
// allowed or cannot free any.
var errDeviceFull = errors.New("node: the device is full")

// Allocate claims an empty slot for the caller, who must end the claim later.
//
// If no slot is empty and mayEvict is true, Allocate evicts a key, waiting for one to become idle if
// necessary. ownClaims is the number of slots that the caller has already claimed. Allocate needs
// it to avoid waiting for slots that only the caller can release.
func (s *SlotTable) Allocate(ctx context.Context, mayEvict bool, ownClaims int) (hsm.Slot, error) {
	s.waiters.Add(1)
	defer s.waiters.Add(-1)
	for {
		s.mu.Lock()
		if !s.valid {
			s.mu.Unlock()
			return 0, s.notScannedError()
		}
		if len(s.free) > 0 {
			slot := s.claimFreeLocked()
			s.mu.Unlock()
			return slot, nil
		}
		canReserve := s.reserved.canGrow(s.capacity)
		freed := s.slotFreed
		nothingToWaitFor := s.loaded.count() == 0 && s.countClaimedLocked() <= ownClaims
		s.mu.Unlock()

		if canReserve {
			if err := s.reserveMore(ctx); err != nil {
				return 0, err
			}
			continue
		}

		if !mayEvict {
			return 0, errDeviceFull
		}
		if nothingToWaitFor {
			// No key is loaded, and no other operation holds a slot. Just after a scan, however, the device
			// may be full of unproven keys. Only proven keys are evicted, so try to prove one.
			if ok := s.ensureProvenKey(ctx); !ok {
				return 0, errDeviceFull
			}
		}
		slot, err := s.evictLRU(ctx)
		if err != nil || slot != noSlot {
			return slot, err
		}

		// No key is idle. Wait for one, or for a free slot.
		select {
		case <-freed:
		case <-ctx.Done():
			return 0, fmt.Errorf("node: all slots of the device are in use: %w", context.Cause(ctx))
		}
	}
}

// claimFreeLocked claims the last slot of s.free, which must not be empty.
func (s *SlotTable) claimFreeLocked() hsm.Slot {
	last := len(s.free) - 1
	slot := s.free[last]
	s.free = s.free[:last]
	s.setLocked(slot, SlotContent{state: slotClaimed})
	return slot
}

// TryAllocatePair claims two free slots without waiting or evicting. A key creation needs one for
// the key and one to test the key's blob. ok is false if two slots are not available, or if an
// earlier attempt at request left an orphan (an uncommitted key), which the caller may be able to reuse.
func (s *SlotTable) TryAllocatePair(request fsm.RequestID) (first, second hsm.Slot, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.valid || len(s.free) < 2 || s.orphanCounts[request] > 0 {
		return 0, 0, false
	}
	first = s.claimFreeLocked()
	second = s.claimFreeLocked()
	return first, second, true
}

// countClaimedLocked returns the number of claimed slots.
func (s *SlotTable) countClaimedLocked() int {
	n := 0
	for _, c := range s.otherSlots {
		if c.state == slotClaimed {
			n++
		}
	}
	return n
}

// notScannedError returns the error for an allocation from an invalid table. If the device is
// usable, it also requests a probe: a background check of the device, which is followed by a scan.
func (s *SlotTable) notScannedError() error {
	if err := s.device.CheckUsable(); err != nil {
		return err
	}
	s.device.RequestProbe()
	return fmt.Errorf("node: the device has not been scanned for keys yet: %w", hsm.ErrGone)
}

// releaseIfStaleLocked ends the claim on slot if it predates the last Invalidate, and reports whether
// it did so.
//
// The owner of such a claim cannot know what the slot holds, because the device may have been erased or
// replaced in the meantime. The slot is therefore marked as unknown, and a probe is requested.
func (s *SlotTable) releaseIfStaleLocked(slot hsm.Slot) (stale bool) {
	// A counter orders all changes to the table. c.changeSeq is its value when the slot was claimed, and
	// s.invalidatedSeq its value after the last Invalidate.
	if c := s.contentLocked(slot); c != nil && c.changeSeq > s.invalidatedSeq {
		return false
	}
	s.setLocked(slot, SlotContent{state: slotUnknown})
	s.device.RequestProbe()
	return true
}

// ReleaseEmpty ends the claim on a slot that the caller has left empty.
func (s *SlotTable) ReleaseEmpty(slot hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stale := s.releaseIfStaleLocked(slot); stale {
		return
	}
	s.changeSeq++
	s.unsetLocked(slot)
	if s.emptiedDuringScan != nil {
		// A scan is running, and its listing may still show the deleted object.
		s.emptiedDuringScan[slot] = s.changeSeq
	}
	if s.reserved.contains(slot) {
		s.free = append(s.free, slot)
	}
	s.wakeWaitersLocked()
}

// releaseWithContent ends the claim on a slot in which the caller has left the given content.
func (s *SlotTable) releaseWithContent(slot hsm.Slot, content SlotContent) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stale := s.releaseIfStaleLocked(slot); !stale {
		s.setLocked(slot, content)
	}
}

// releaseUnknown ends the claim on a slot whose content the caller does not know. It requests a
// probe, so that a scan finds out.
func (s *SlotTable) releaseUnknown(slot hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.setLocked(slot, SlotContent{state: slotUnknown})
	s.device.RequestProbe()
}

// markUnexpectedObjects takes objects that were listed outside a scan, and marks their slots as
// unknown if the table shows them as empty. Another program may have filled such a slot since the
// last scan.
func (s *SlotTable) markUnexpectedObjects(objects []QuarantinedObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, object := range objects {
		if s.valid && s.isEmptyLocked(object.Slot) {
			s.markUnknownLocked(object.Slot)
		}
	}
}

// markUnknownLocked marks a supposedly empty slot as unknown, which prevents its allocation until a
// scan has examined it.
func (s *SlotTable) markUnknownLocked(slot hsm.Slot) {
	s.free = slices.DeleteFunc(s.free, func(free hsm.Slot) bool { return free == slot })
	s.setLocked(slot, SlotContent{state: slotUnknown})
	s.device.RequestProbe()
}

// RegisterKey ends the claim on a slot in which the caller has left the proven key of version. It
// returns a reference to the loaded key, which the caller must pass to ReleaseKey. It fails if the
// table was invalidated after the slot was claimed.
//
// The version may already be loaded in another slot, for example if its creation raced with a load of
// its blob. RegisterKey then returns that key, and the caller's object becomes a spare: a redundant copy,
// which the reconciler deletes in the background.
func (s *SlotTable) RegisterKey(slot hsm.Slot, version *fsm.Version, tag ObjectTag) (*loadedKey, error) {
	return s.registerKey(slot, version.Ref(), tag, hashMaterial(version))
}

// registerKey implements RegisterKey.
func (s *SlotTable) registerKey(
	slot hsm.Slot, ref fsm.VersionRef, tag ObjectTag, hash materialHash,
) (*loadedKey, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stale := s.releaseIfStaleLocked(slot); stale {
		return nil, fmt.Errorf("node: the device changed during the operation: %w", hsm.ErrGone)
	}

	if existing := s.loaded.get(ref); existing != nil && existing.Slot != slot {
		// A plain increment is safe. Only a key that was taken out of use has a negative count, and such a
		// key is removed from s.loaded before s.mu is released.
		existing.refCount.Add(1)
		existing.lastUsed.Store(s.lruClock.Add(1))
		s.setLocked(slot, SlotContent{state: slotSpare, Tag: tag, ref: ref, Object: hsm.Object{Slot: slot}})
		s.device.reconciler.WakeUp()
		return existing, nil
	}

	s.setLocked(slot, SlotContent{state: slotLoaded, Tag: tag, ref: ref})
	if otherSlot, ok := s.unproven[ref]; ok {
		// Another copy of the key was found in the meantime. It is no longer needed.
		spare := *s.contentLocked(otherSlot)
		spare.state = slotSpare
		s.dropUnprovenLocked(ref)
		s.setLocked(otherSlot, spare)
		s.device.reconciler.WakeUp()
	}
	key := s.loaded.add(provenKey{ref: ref, Slot: slot, tag: tag, materialHash: hash})
	key.lastUsed.Store(s.lruClock.Add(1))
	return key, nil
}

// withdrawIfIdleLocked takes key out of use and claims its slot for the caller, provided that the
// key is still loaded and has no references. It reports whether it did so. The object remains in
// the device.
func (s *SlotTable) withdrawIfIdleLocked(key *loadedKey) bool {
	if s.loaded.get(key.ref) != key {
		return false
	}
	if wasIdle := key.refCount.CompareAndSwap(0, withdrawnRefCount); !wasIdle {
		return false
	}
	s.loaded.remove(key.ref)
	s.setLocked(key.Slot, SlotContent{state: slotClaimed})
	return true
}

// undoWithdraw puts a withdrawn key back into use, at its previous position in the LRU order, and
// ends the claim on its slot.
func (s *SlotTable) undoWithdraw(key *loadedKey) {
	restored, err := s.registerKey(key.Slot, key.ref, key.tag, key.materialHash)
	if err != nil {
		return // the table was invalidated, and the next scan examines the slot
	}
	restored.lastUsed.Store(key.lastUsed.Load())
	s.ReleaseKey(restored)
}
