package device

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file evicts keys from the device to make room for another key. An evicted key is not lost,
// since it can be loaded again from its blob (wrapped key) in the replicated state. There are three
// reasons to evict:
//
//   - the device has no free slot (evictLRU);
//   - it has a free slot, but not enough memory (evictForMemory);
//   - it cannot hold the new key together with one particular other key (evictConflicting).
//
// Only loaded keys are evicted. "Loaded" means the same as "proven": the device has shown that an object
// really is the key that the replicated state describes. After a restart, the node scans (lists) the
// device's objects, but has proven none of them yet. A device can therefore be full and yet have no
// loaded key. A loaded key is idle while no operation holds a reference to it (AcquireKey, ReleaseKey).
//
// An eviction has three steps:
//
//  1. With SlotTable.mu held, an idle key is withdrawn: it is taken out of use, and its slot is
//     claimed, which gives the evicting operation exclusive ownership.
//  2. The object is deleted from the device, without the lock.
//  3. The operation puts another key into the slot, or ends its claim with ReleaseEmpty.
//
// The reconciler is the background worker that loads keys, and reports to the cluster which ones the
// device holds.

const (
	// evictionSampleSize is the number of idle, evictable keys that are compared to choose one.
	// With no more such keys than this, the choice is exactly the least recently used one.
	evictionSampleSize = 64

	// maxEvictRetries and evictRetryDelay are the number of attempts and the delay between them when an
	// eviction has to wait. evictConflicting waits for one particular key to become idle. evictForMemory
	// waits for any key to be loaded, so that there is one to evict.
	maxEvictRetries = 20
	evictRetryDelay = 20 * time.Millisecond

	// maxMemoryEvictions is the number of keys that may be evicted in a row to free memory. The
	// largest key needs about as much memory as this many small ones. Without a limit, a card in
	// which a deletion frees no memory would be emptied.
	maxMemoryEvictions = 16

	// maxProofAttempts is the maximum number of keys that ensureProvenKey tries to prove.
	maxProofAttempts = 4
)

// tryMakeRoom tries to evict a key if the device refused an object with deviceErr because it is out of
// memory or holds a conflicting key. It reports whether it did, in which case the caller should
// offer the object again.
func (s *SlotTable) tryMakeRoom(ctx context.Context, deviceErr error) bool {
	if errors.Is(deviceErr, hsm.ErrFull) {
		if err := s.evictForMemory(ctx); err == nil {
			return true
		}
	}
	return s.evictConflicting(ctx, deviceErr)
}

// evictLRU evicts the key that pickVictimLocked chooses and returns its slot, which is then claimed
// by the caller. It returns noSlot and no error if no key is idle. It returns an error if there are idle keys
// but none may be evicted, or if the deletion fails.
func (s *SlotTable) evictLRU(ctx context.Context) (hsm.Slot, error) {
	s.mu.Lock()
	var victim *loadedKey
	var refusalErr error
	for {
		victim, refusalErr = s.pickVictimLocked()
		if victim == nil {
			break
		}
		// Keys are acquired without s.mu, so the victim may be in use again by now.
		if withdrawn := s.withdrawIfIdleLocked(victim); withdrawn {
			break
		}
	}
	s.mu.Unlock()

	if victim == nil {
		return noSlot, refusalErr
	}
	if err := s.deleteWithdrawn(ctx, victim); err != nil {
		return noSlot, err
	}
	return victim.Slot, nil
}

// deleteWithdrawn deletes a withdrawn key from the device. On success, the caller retains the claim
// on the empty slot. On failure, the claim is ended, and the key is put back into use if it is
// certainly still there.
func (s *SlotTable) deleteWithdrawn(ctx context.Context, victim *loadedKey) error {
	// The card may hold the only copy of the key's attestation (its signed statement that it generated the
	// key), which would be deleted with the key. Save it to disk first, and do not evict if that fails.
	if err := s.device.attestations.saveFromCard(context.WithoutCancel(ctx), s.device.Serial()); err != nil {
		return s.abortEviction(victim, err)
	}
	if err := s.device.deleteObject(ctx, victim.Slot); err != nil {
		return s.abortEviction(victim, err)
	}
	s.device.reconciler.recordNotHeld(victim.ref) // queues a report to the cluster
	return nil
}

// abortEviction ends the claim on the slot of a victim that could not be deleted, and returns cause with
// added context.
func (s *SlotTable) abortEviction(victim *loadedKey, cause error) error {
	if errors.Is(cause, errOutcomeUnknown) {
		s.releaseUnknown(victim.Slot) // a scan will determine what the slot holds
	} else {
		s.undoWithdraw(victim)
	}
	return fmt.Errorf("node: cannot evict a key from the device: %w", cause)
}

// isClashError reports whether err is an [hsm.ClashError], which is how a device reports a conflict: it
// refused a key because of one that it already holds. This happens in a YubiHSM, when both keys have the
// same object number.
func isClashError(err error) bool {
	var clash *hsm.ClashError
	return errors.As(err, &clash)
}

// evictConflicting tries to evict the conflicting key if deviceErr is an [hsm.ClashError]. If that key is in
// use or being loaded, it waits for a limited time. It reports whether it evicted the key, in which
// case the failed operation should be retried.
func (s *SlotTable) evictConflicting(ctx context.Context, deviceErr error) bool {
	var clash *hsm.ClashError
	if !errors.As(deviceErr, &clash) {
		return false
	}
	for range maxEvictRetries {
		victim, busy := s.tryWithdrawAt(clash.Slot)
		if victim != nil {
			if err := s.deleteWithdrawn(ctx, victim); err != nil {
				return false
			}
			s.ReleaseEmpty(victim.Slot)
			return true
		}
		if !busy {
			return false // the slot holds nothing that may be evicted
		}
		if !wait.Sleep(ctx, evictRetryDelay) {
			return false // ctx is done
		}
	}
	return false
}

// tryWithdrawAt withdraws and returns the key in slot, if that key is loaded, evictable and idle.
// Otherwise it returns nil, and busy reports whether waiting may help, because the key is in use or may
// be in the middle of a load.
func (s *SlotTable) tryWithdrawAt(slot hsm.Slot) (victim *loadedKey, busy bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	entry := s.keySlots.Get(slot)
	if entry != nil && entry.state == slotLoaded && s.device.isEvictable(entry.ref) {
		victim = s.loaded.get(entry.ref)
	}
	if victim == nil {
		// A load claims its slot. Claims are recorded in otherSlots, not in keySlots.
		other := s.otherSlots[slot]
		return nil, other != nil && other.state == slotClaimed
	}
	if withdrawn := s.withdrawIfIdleLocked(victim); !withdrawn {
		return nil, true
	}
	return victim, false
}

// pickVictimLocked returns the least recently used key in a sample of the idle keys. It samples
// because maintaining an exact order would require an exclusive lock in every key operation.
//
// It skips keys whose eviction would lose the key or a certificate. If it skips all idle keys, it
// returns an error that explains why. If no key is idle, it returns nil and no error.
func (s *SlotTable) pickVictimLocked() (oldest *loadedKey, refusalErr error) {
	sampled := 0
	skippedForRekey := false
	for key := range s.loaded.all {
		if key.refCount.Load() != 0 {
			continue // in use
		}
		// isEvictable is false only during a rekey. A key may then have no verified blob under this device's
		// DKEK, and so could not be loaded again.
		if !s.device.isEvictable(key.ref) {
			skippedForRekey = true
			continue
		}
		// Some devices store a certificate with the key, and delete both together. slotQuarantined means
		// that the certificate must be preserved, because the cluster has neither it nor a newer one that
		// renews it. cert.Why explains that to the operator.
		if cert, state := s.certificateLocked(key.Slot); state == slotQuarantined {
			refusalErr = fmt.Errorf("%w, and evicting a key would delete the certificate %q in slot %d: %s",
				errDeviceFull, cert.Label, cert.Slot, cert.Why)
			continue
		}
		if oldest == nil || key.lastUsed.Load() < oldest.lastUsed.Load() {
			oldest = key
		}
		sampled++
		if sampled == evictionSampleSize {
			break
		}
	}

	if oldest != nil {
		return oldest, nil
	}
	if skippedForRekey {
		return nil, fmt.Errorf("%w, and device %s is full of keys that cannot be evicted until they are rewrapped",
			ErrRekey, s.device.Serial())
	}
	return nil, refusalErr
}

// ensureProvenKey tries to prove one of the keys that a scan found in the device, so that there is a
// loaded key to evict. It reports whether any key is loaded afterwards.
//
// An unproven object is never evicted, because it could be a different key that has no blob.
func (s *SlotTable) ensureProvenKey(ctx context.Context) bool {
	// A scan may have found a key before the replicated state contained it. Match such objects against
	// the state again, which adds them to s.unproven. The reconciler may not have done so yet.
	view := s.device.node.View()
	s.reclassifyAll(view)

	var candidates []fsm.VersionRef
	s.mu.Lock()
	for ref := range s.unproven {
		if s.pendingLoads[ref] != nil {
			continue // this may be the caller's own load, so waiting for it could deadlock
		}
		candidates = append(candidates, ref)
		if len(candidates) == maxProofAttempts {
			break
		}
	}
	s.mu.Unlock()

	// Acquiring a key proves it.
	for _, ref := range candidates {
		key, hasKey := view.KeyByID(ref.Key)
		version, hasVersion := view.Version(ref.Key, ref.N)
		if !hasKey || !hasVersion {
			continue
		}
		if loaded, err := s.AcquireKey(ctx, key, version, false /* mayEvict */); err == nil {
			s.ReleaseKey(loaded)
			break
		}
	}
	return s.countProven() > 0
}

// resetMemoryEvictions records that a key fitted into the device, which allows evictForMemory to
// evict up to maxMemoryEvictions keys again.
func (s *SlotTable) resetMemoryEvictions() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.memoryEvictions = 0
}

// evictForMemory evicts one key from a device that is out of memory, and leaves the key's slot free. If
// no key is idle, it waits and tries again. How long it does so depends on the reason:
//
//   - If all loaded keys are in use, it waits until one is idle or ctx is done.
//   - If no key is loaded at all, it waits only briefly, in case a load is about to finish. It then
//     returns errDeviceFull.
//
// It also returns errDeviceFull if maxMemoryEvictions keys have been evicted since a key last fitted.
func (s *SlotTable) evictForMemory(ctx context.Context) error {
	// While there are waiters, ReleaseKey closes s.slotFreed whenever a key becomes idle.
	s.waiters.Add(1)
	defer s.waiters.Add(-1)

	for roundsWithoutKeys := 0; roundsWithoutKeys < maxEvictRetries; {
		s.mu.Lock()
		if s.memoryEvictions >= maxMemoryEvictions {
			s.mu.Unlock()
			return errDeviceFull
		}
		freed := s.slotFreed // read before the attempt to evict, so that no wake-up is missed
		anyLoaded := s.loaded.count() > 0
		s.mu.Unlock()

		// The device may be full of unproven keys, so try to prove one. If that fails, do not try again.
		if !anyLoaded && roundsWithoutKeys == 0 {
			anyLoaded = s.ensureProvenKey(ctx)
		}
		if !anyLoaded {
			roundsWithoutKeys++
		}

		// Try even if no key was loaded, since a load may have finished in the meantime.
		slot, err := s.evictLRU(ctx)
		if err != nil {
			return err
		}
		if slot != noSlot {
			s.mu.Lock()
			s.memoryEvictions++
			s.mu.Unlock()
			s.ReleaseEmpty(slot)
			return nil
		}

		// No key is idle. Wait before the next round.
		timer := time.NewTimer(evictRetryDelay)
		select {
		case <-freed:
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	return errDeviceFull
}
