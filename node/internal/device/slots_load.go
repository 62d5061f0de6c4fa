package device

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// This file loads keys into the device on demand. A load claims a slot, which gives it exclusive
// ownership, and unwraps the key's blob (wrapped key) into that slot. If a scan has already found an
// object that appears to be the key, the load claims that object's slot instead. In both cases it then
// proves the key, that is, has the device show that the object is the expected key ([Device.ProveKey]).
// Finally, it registers the key in the [SlotTable] for other operations to use.
//
// A scan lists the device's objects and fills the table. The table is invalidated when the device fails
// or changes, and then needs another scan. The reconciler is the background worker that loads missing
// keys and deletes unwanted objects.
//
// The node stores an [ObjectTag] with each key in the device. The tag names the request that created the key,
// which lets a scan match the object to a key version in the replicated state.

// deleteTimeout limits a deletion, which continues even if its caller's context is cancelled.
const deleteTimeout = 30 * time.Second

// errOutcomeUnknown indicates that a deletion failed, and that the object may or may not still be
// in its slot.
var errOutcomeUnknown = errors.New("outcome unknown")

// A pendingLoad is a load in progress. Other callers that need the same key wait for it.
type pendingLoad struct {
	done chan struct{} // closed when the load has finished
	err  error         // valid once done is closed
}

// AcquireKey returns a reference to the given version of key in the device, loading and proving it
// if necessary. If mayEvict is true, it may evict other keys to make room. The key cannot be evicted
// until the caller passes the reference to [SlotTable.ReleaseKey].
func (s *SlotTable) AcquireKey(
	ctx context.Context, key *fsm.Key, version *fsm.Version, mayEvict bool,
) (*loadedKey, error) {
	invalidations := s.invalidations.Load()
	loaded, err := s.acquireOrLoad(ctx, key, version, mayEvict)
	// If the table was invalidated during a failed attempt, the error may concern a device that has
	// since been erased or replaced. Try again.
	for err != nil && s.invalidations.Load() != invalidations {
		invalidations = s.invalidations.Load()
		loaded, err = s.acquireOrLoad(ctx, key, version, mayEvict)
	}
	if err != nil {
		return nil, err
	}

	// A malicious Raft leader could have changed the version's row since the key was proven, so that
	// the row now describes a different key.
	if loaded.materialHash != hashMaterial(version) {
		s.ReleaseKey(loaded)
		return nil, fmt.Errorf("%w: the device holds another key as %s@%d than the log now names",
			ErrWrongKey, key.Name, version.N)
	}
	return loaded, nil
}

// acquireOrLoad returns a reference to the version's key. If the key is not loaded, it either loads
// the key or waits for a load that is already in progress.
func (s *SlotTable) acquireOrLoad(
	ctx context.Context, key *fsm.Key, version *fsm.Version, mayEvict bool,
) (*loadedKey, error) {
	ref := version.Ref()
	for {
		if loaded := s.acquireIfLoaded(ref); loaded != nil {
			return loaded, nil
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}

		s.mu.Lock()
		if !s.valid {
			s.mu.Unlock()
			if err := s.ScanIfNeeded(ctx); err != nil {
				return nil, err
			}
			continue
		}
		if loaded := s.loaded.get(ref); loaded != nil && !loaded.IsInvalidated() {
			s.mu.Unlock()
			continue // the key was loaded after the check above
		}
		pending := s.pendingLoads[ref]
		if pending == nil {
			pending = &pendingLoad{done: make(chan struct{})}
			s.pendingLoads[ref] = pending
			s.mu.Unlock()
			loaded, err := s.loadUnlessPaused(ctx, key, version, mayEvict)
			s.finishLoad(ref, pending, err)
			return loaded, err
		}
		s.mu.Unlock()

		// Another caller is loading the key. Wait for that load, and then start again.
		select {
		case <-pending.done:
			if ctx.Err() == nil && isFinalLoadError(pending.err, mayEvict) {
				return nil, pending.err
			}
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// finishLoad removes the pending load of ref, and passes its result to the callers that wait for it.
func (s *SlotTable) finishLoad(ref fsm.VersionRef, pending *pendingLoad, err error) {
	s.mu.Lock()
	// Invalidate resets the map, so the entry may belong to a newer load by now.
	if s.pendingLoads[ref] == pending {
		delete(s.pendingLoads, ref)
	}
	// Have the reconciler check the version at its next run, but do not wake it. If this was the
	// reconciler's own load and it failed, waking it would repeat the load.
	s.touched.add(ref)
	s.mu.Unlock()

	pending.err = err
	close(pending.done)
}

// isFinalLoadError reports whether a caller that waited for another caller's load should return that
// load's error, err, instead of trying again. mayEvict is the waiting caller's permission to evict.
//
// The waiting caller tries again if the load succeeded, or if the failure may be specific to the other caller:
//
//   - The other caller's context was done.
//   - It could not obtain a slot (errDeviceFull), perhaps because it was not allowed to evict.
//   - The device was out of memory (hsm.ErrFull), or refused the key because it conflicts with a key that is
//     already there (a clash). These are retried only if the waiting caller may evict a key to resolve them.
func isFinalLoadError(err error, mayEvict bool) bool {
	if err == nil || isContextError(err) || errors.Is(err, errDeviceFull) {
		return false
	}
	if mayEvict && (errors.Is(err, hsm.ErrFull) || isClashError(err)) {
		return false
	}
	return true
}

func isContextError(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}

// loadAndProve proves the version's key, registers it and returns a reference to it. It uses an
// object that is already in the device if there is one, and otherwise unwraps the blob.
func (s *SlotTable) loadAndProve(
	ctx context.Context, key *fsm.Key, version *fsm.Version, mayEvict bool,
) (*loadedKey, error) {
	d, ref := s.device, version.Ref()
	public, err := ParsePublicKey(version.Material.Public)
	if err != nil {
		return nil, err
	}

	slot, tag, inDevice := s.claimUnproven(ref)
	if !inDevice && s.hasOrphan(version.Request) {
		// An orphan is an object whose tag names a request for which the replicated state had no key at
		// the time of the scan. The state has the key now, so classify the object again.
		s.reclassifyAll(d.node.View())
		slot, tag, inDevice = s.claimUnproven(ref)
	}
	if !inDevice {
		tag = d.NewTag(d.node.View(), version.Request)
		if slot, err = s.allocateAndUnwrap(ctx, key, version, tag, mayEvict); err != nil {
			return nil, err
		}
	}

	if err := s.proveIfLive(ctx, slot, key, version, public); err != nil {
		switch {
		case inDevice && errors.Is(err, ErrWrongKey):
			// The object is a different key, for example from another attempt at the same request.
			// releaseAsDuplicate marks it for a later deletion or quarantines it. Start again without it.
			s.releaseAsDuplicate(version, slot, tag)
			return s.loadAndProve(ctx, key, version, mayEvict)
		case inDevice:
			s.releaseUnknown(slot) // the object is unchanged, and the next scan finds it again
		default:
			s.DeleteAndRelease(ctx, slot) // this call unwrapped the object, so nothing is lost
		}
		return nil, err
	}

	loaded, err := s.RegisterKey(slot, version, tag)
	if err != nil {
		return nil, err
	}
	d.reconciler.RecordHeld(ref) // queues a report to the cluster
	return loaded, nil
}

// proveIfLive checks that the version has not been destroyed, and proves that slot holds its key.
//
// The check must follow the unwrap. Then a concurrent Destroy command is either seen here, or is
// applied later, when the reconciler can find the object in the device and delete it.
func (s *SlotTable) proveIfLive(
	ctx context.Context, slot hsm.Slot, key *fsm.Key, version *fsm.Version, public crypto.PublicKey,
) error {
	current, ok := s.device.node.View().Version(version.Key, version.N)
	if !ok || !current.State.Live() {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s@%d is destroyed", key.Name, version.N)}
	}
	return s.device.ProveKey(ctx, slot, key, version, public)
}

// releaseQuarantined ends the claim on slot and quarantines its object for the given reason.
func (s *SlotTable) releaseQuarantined(slot hsm.Slot, tag ObjectTag, reason string) {
	s.releaseWithContent(slot, SlotContent{
		state:  slotQuarantined,
		Tag:    tag,
		Object: hsm.Object{Slot: slot},
		reason: reason,
	})
}

// claimUnproven claims the slot of the unproven object that appears to be the key ref, and returns
// the slot and the object's tag. It returns false if there is no such object.
func (s *SlotTable) claimUnproven(ref fsm.VersionRef) (hsm.Slot, ObjectTag, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot, ok := s.unproven[ref]
	if !ok {
		return 0, ObjectTag{}, false
	}
	tag := s.keySlots.Get(slot).tag
	s.dropUnprovenLocked(ref)
	s.setLocked(slot, SlotContent{state: slotClaimed, Tag: tag})
	return slot, tag, true
}

// hasOrphan reports whether the table has an object of request in the state slotOrphan.
func (s *SlotTable) hasOrphan(request fsm.RequestID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.orphanCounts[request] > 0
}

// allocateAndUnwrap claims an empty slot, unwraps the version's blob into it, and returns the slot.
// If mayEvict is true, it evicts keys to free a slot or memory, or to resolve a conflict with
// another key. On failure, no slot remains claimed.
func (s *SlotTable) allocateAndUnwrap(
	ctx context.Context, key *fsm.Key, version *fsm.Version, tag ObjectTag, mayEvict bool,
) (hsm.Slot, error) {
	// Check first that the key can be loaded at all, so that no other key is evicted in vain.
	d := s.device
	if capabilities := d.token.Capabilities(); !capabilities.CanHold(key.Type, version.Material.BlobKind) {
		return 0, d.cannotHoldError(capabilities, key, version)
	}
	if _, err := d.blobFor(key, version); err != nil {
		return 0, err
	}
	public, err := VersionPublicKey(version)
	if err != nil {
		return 0, err
	}

	slot, err := s.Allocate(ctx, mayEvict, 0 /* ownClaims */)
	if err != nil {
		return 0, err
	}
	attributes := hsm.Attributes{
		Label:    KeyLabel(key.Name, version.N),
		Tag:      tag.Bytes(),
		Type:     key.Type,
		Expected: public,
	}
	for {
		object, err := d.unwrapVersion(ctx, slot, key, version, attributes)
		if err != nil && mayEvict {
			if evicted := s.tryMakeRoom(ctx, err); evicted {
				continue
			}
		}
		if err != nil {
			s.releaseAfterError(ctx, slot, err)
			return 0, operr.Wrap(err, "load %s@%d", key.Name, version.N)
		}
		s.resetMemoryEvictions() // the key fitted, so the limit on consecutive evictions starts again
		if !publicKeyMayMatch(object, version) {
			s.DeleteAndRelease(ctx, slot)
			return 0, fmt.Errorf("%w: %s@%d unwraps to another public key", ErrWrongKey, key.Name, version.N)
		}
		return slot, nil
	}
}

// cannotHoldError returns the error for a version whose key type or blob format the device does not
// support.
func (d *Device) cannotHoldError(capabilities hsm.Capabilities, key *fsm.Key, version *fsm.Version) error {
	if !capabilities.Supports(key.Type) {
		return fmt.Errorf("node: %s cannot hold keys of type %s: %w", d.Serial(), key.Type, hsm.ErrUnsupported)
	}
	return fmt.Errorf("node: %s reads keys that were wrapped as %q, and %s@%d was wrapped as %q: %w",
		d.Serial(), capabilities.BlobKinds, key.Name, version.N, version.Material.BlobKind, hsm.ErrUnsupported)
}

// releaseAfterError ends the claim on slot after an attempt to put an object there failed with err.
func (s *SlotTable) releaseAfterError(ctx context.Context, slot hsm.Slot, err error) {
	var hsmErr *hsm.Error
	switch {
	case errors.As(err, &hsmErr) && errors.Is(err, hsm.ErrSlotUsed):
		// The slot already held an object that the table did not know about.
		s.releaseUnknown(slot)
	case errors.As(err, &hsmErr):
		// An hsm.Error guarantees that the operation had no effect.
		s.ReleaseEmpty(slot)
	default:
		// The operation may have created the object despite the error.
		s.device.RequestProbe()
		s.DeleteAndRelease(ctx, slot)
	}
}

// DeleteAndRelease deletes the object in a claimed slot and ends the claim. The caller must be sure
// that the object is dispensable, such as a copy of a committed key, or a new key that was certainly
// not proposed to Raft. If the deletion fails, the slot is left to the next scan.
func (s *SlotTable) DeleteAndRelease(ctx context.Context, slot hsm.Slot) {
	if err := s.device.deleteObject(ctx, slot); err != nil {
		s.device.node.Logger().Warn("device: an unneeded object could not be deleted; the node will check it again",
			"slot", slot, "reason", err)
		s.releaseUnknown(slot)
		return
	}
	s.ReleaseEmpty(slot)
}

// deleteObject deletes the object in slot, if there is one. It is not cancelled with ctx. After an
// error other than errOutcomeUnknown, the slot is unchanged.
func (d *Device) deleteObject(ctx context.Context, slot hsm.Slot) error {
	// A fenced node was left out of a recovery, and may hold the only copy of a key.
	if err := d.node.FencedErr(); err != nil {
		return err
	}
	// A card deletes a key's attestation (its signed statement that it generated the key) with the key,
	// so save the attestations to disk first. An error is ignored, because a failing disk must not keep
	// a destroyed key in the device. Attestations that were read but not saved stay in memory, and the
	// next deletion tries again to save them.
	_ = d.attestations.saveFromCard(context.WithoutCancel(ctx), d.Serial())

	ctx = context.WithoutCancel(ctx)
	return d.LimitWrites(ctx, deleteTask(slot), func() error { return d.sendDelete(ctx, slot) })
}

// sendDelete has the device delete the object in slot. If the outcome is unknown and the object is still
// there, it tries once more.
func (d *Device) sendDelete(ctx context.Context, slot hsm.Slot) error {
	ctx, cancel := context.WithTimeout(ctx, deleteTimeout)
	defer cancel()
	const maxAttempts = 2
	var err error
	for range maxAttempts {
		_, err = withLogin(ctx, d, func(device hsm.Device) (struct{}, error) {
			return struct{}{}, device.Delete(ctx, slot)
		})
		if err == nil || errors.Is(err, hsm.ErrNoKey) {
			d.slots.dropCertificateRecord(slot)
			return nil
		}
		var hsmErr *hsm.Error
		if errors.As(err, &hsmErr) {
			return err // the deletion had no effect
		}

		// The outcome is unknown, so check whether the object is still there.
		objects, listErr := d.listObjects(ctx)
		if listErr != nil {
			return fmt.Errorf("%w: %w", errOutcomeUnknown, err)
		}
		if !slices.ContainsFunc(objects, func(o hsm.Object) bool { return occupiesSlot(o, slot) }) {
			d.slots.dropCertificateRecord(slot)
			return nil
		}
	}
	return err
}

// KeyLabel returns the human-readable label, NAME@VERSION, of a key version in the device. A label
// longer than [hsm.MaxLabel] is truncated at the front, which preserves the version number.
func KeyLabel(name string, version uint64) string {
	label := fmt.Sprintf("%s@%d", name, version)
	return label[max(0, len(label)-hsm.MaxLabel):]
}
