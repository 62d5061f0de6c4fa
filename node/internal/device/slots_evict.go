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
// An eviction has two steps. First, with SlotTable.mu held, an idle key is withdrawn: it is taken
// out of use, and its slot is claimed, which gives the evicting operation exclusive ownership. Then
// the object is deleted from the device without the lock.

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
// by the caller. It returns 0 and no error if no key is idle.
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
		return 0, refusalErr
	}
	if err := s.deleteWithdrawn(ctx, victim); err != nil {
		return 0, err
	}
	return victim.Slot, nil
}

// deleteWithdrawn deletes a withdrawn key from the device. On success, the caller retains the claim
// on the empty slot. On failure, the claim is ended, and the key is put back into use if it is
// certainly still there.
func (s *SlotTable) deleteWithdrawn(ctx context.Context, victim *loadedKey) error {
	// The card may hold the only copy of the key's attestation (its signed statement that it generated the
	// key), which would be deleted with the key. Save it to disk first, and do not evict if that fails.
	err := s.device.attestations.saveFromCard(context.WithoutCancel(ctx), s.device.Serial())
	if err == nil {
		err = s.device.deleteObject(ctx, victim.Slot)
	}
	if err != nil {
		if errors.Is(err, errOutcomeUnknown) {
			s.releaseUnknown(victim.Slot)
		} else {
			s.undoWithdraw(victim)
		}
		return fmt.Errorf("node: evict a key: %w", err)
	}
	s.device.reconciler.recordNotHeld(victim.ref) // queues a report to the cluster
	return nil
}

// isClashError reports whether err is an [hsm.ClashError]: the device refused a key because it
// conflicts with one that the device already holds. This happens in a YubiHSM, when both keys have
// the same object number.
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
		s.mu.Lock()
		var victim *loadedKey
		withdrawn := false
		entry := s.keySlots.Get(clash.Slot)
		if entry != nil && entry.state == slotLoaded && s.device.isEvictable(entry.ref) {
			victim = s.loaded.get(entry.ref)
		}
		if victim != nil {
			withdrawn = s.withdrawIfIdleLocked(victim)
		}
		// A claimed slot may mean that the conflicting key is being loaded, for example by the
		// reconciler after an earlier eviction. The key can be evicted once that load has finished.
		other := s.otherSlots[clash.Slot]
		loading := other != nil && other.state == slotClaimed
		s.mu.Unlock()

		if withdrawn {
			if err := s.deleteWithdrawn(ctx, victim); err != nil {
				return false
			}
			s.ReleaseEmpty(victim.Slot)
			return true
		}
		if victim == nil && !loading {
			return false // the slot holds nothing that may be evicted
		}
		if !wait.Sleep(ctx, evictRetryDelay) {
			return false // ctx is done
		}
	}
	return false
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
			continue
		}
		// During a rekey, a key may have no verified blob under this device's DKEK.
		if !s.device.isEvictable(key.ref) {
			skippedForRekey = true
			continue
		}
		// Some devices store a certificate with the key, and delete both together. The certificate's
		// state is slotQuarantined if the cluster has neither a copy nor a renewal of it.
		if cert, state := s.certificateLocked(key.Slot); state == slotQuarantined {
			refusalErr = fmt.Errorf("%w, and an eviction would delete the certificate %q in slot %d: %s",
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
		return nil, fmt.Errorf("%w, and device %s is full of keys that it could not load again before their rewrap",
			ErrRekey, s.device.Serial())
	}
	return nil, refusalErr
}

// ensureProvenKey tries to prove one of the keys that a scan found in the device, and reports
// whether the device then holds any proven key. To prove a key is to have the device show that the
// object really is that key.
//
// Only proven keys are evicted, because an unproven object could be a different key that has no blob.
// A full device therefore needs this step after a restart, when none of its keys is proven yet.
func (s *SlotTable) ensureProvenKey(ctx context.Context) bool {
	// Recognise the objects that were scanned before the replicated state contained their keys. The
	// reconciler may not have done so yet.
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

// evictForMemory evicts one key from a device that is out of memory, and releases the key's slot.
// It waits while all loaded keys are in use.
//
// It returns errDeviceFull if no key is loaded even after a short wait, or if maxMemoryEvictions
// keys have been evicted since a key last fitted.
func (s *SlotTable) evictForMemory(ctx context.Context) error {
	s.waiters.Add(1)
	defer s.waiters.Add(-1)
	// emptyRounds counts the rounds in which no key is loaded, so that there is none to evict. A few such
	// rounds are worthwhile, because a load may be about to finish. Rounds in which all loaded keys are
	// in use do not count, so that wait is limited only by ctx.
	for emptyRounds := 0; emptyRounds < maxEvictRetries; {
		s.mu.Lock()
		if s.memoryEvictions >= maxMemoryEvictions {
			s.mu.Unlock()
			return errDeviceFull
		}
		freed := s.slotFreed
		noneLoaded := s.loaded.count() == 0
		s.mu.Unlock()

		if noneLoaded && emptyRounds == 0 {
			noneLoaded = !s.ensureProvenKey(ctx)
		}
		if noneLoaded {
			emptyRounds++
		}

		slot, err := s.evictLRU(ctx)
		if err != nil {
			return err
		}
		if slot != 0 {
			s.mu.Lock()
			s.memoryEvictions++
			s.mu.Unlock()
			s.ReleaseEmpty(slot)
			return nil
		}

		// Slot 0 means that no key is idle.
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
