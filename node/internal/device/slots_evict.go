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

// evictLRU empties the slot of the key that oldest finds, and gives the slot to the caller. It
// returns 0 if every key is in use.
func (s *SlotTable) evictLRU(ctx context.Context) (hsm.Slot, error) {
	s.mu.Lock()
	var victim *loadedKey
	var refusal error
	for {
		victim, refusal = s.pickVictimLocked()
		if victim == nil || s.withdrawIfIdleLocked(victim) {
			break
		}
	}
	s.mu.Unlock()
	if victim == nil {
		return 0, refusal
	}
	if err := s.deleteWithdrawn(ctx, victim); err != nil {
		return 0, err
	}
	return victim.Slot, nil
}

// deleteWithdrawn deletes a key that was withdrawn, and leaves its slot to the caller.
func (s *SlotTable) deleteWithdrawn(ctx context.Context, victim *loadedKey) error {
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
	s.device.reconciler.recordNotHeld(victim.ref)
	return nil
}

// isClashError reports whether a device refused a key because it cannot hold it together with another one.
func isClashError(err error) bool {
	var clash *hsm.ClashError
	return errors.As(err, &clash)
}

// evictConflicting evicts the key that is in the way of another one, if the device refused that one for this
// reason. It waits while the key is in use or being loaded. It returns false if the refused key need not be tried again.
func (s *SlotTable) evictConflicting(ctx context.Context, refusal error) bool {
	var clash *hsm.ClashError
	if !errors.As(refusal, &clash) {
		return false
	}
	for range maxEvictRetries {
		s.mu.Lock()
		var victim *loadedKey
		c := s.keySlots.Get(clash.Slot)
		if c != nil && c.state == slotLoaded && s.device.isEvictable(c.ref) {
			victim = s.loaded.get(c.ref)
		}
		withdrawn := victim != nil && s.withdrawIfIdleLocked(victim)
		other := s.otherSlots[clash.Slot]
		loading := other != nil && other.state == slotClaimed // upkeep may load a key again as soon as it is evicted
		s.mu.Unlock()
		switch {
		case withdrawn:
			if s.deleteWithdrawn(ctx, victim) != nil {
				return false
			}
			s.ReleaseEmpty(victim.Slot)
			return true
		case victim == nil && !loading, !wait.Sleep(ctx, evictRetryDelay):
			return false
		}
	}
	return false
}

// pickVictimLocked returns the least recently used key of a sample of those that are not in use, or nil.
// In the latter case, it returns an error if it has skipped a key whose eviction would lose that key or a
// certificate. The caller must hold s.mu.
func (s *SlotTable) pickVictimLocked() (oldest *loadedKey, refusal error) {
	sampled, kept := 0, false
	for r := range s.loaded.all {
		if r.refCount.Load() != 0 {
			continue
		}
		if !s.device.isEvictable(r.ref) {
			kept = true
			continue
		}
		if c, use := s.certificateLocked(r.Slot); use == slotQuarantined {
			refusal = fmt.Errorf("%w, and an eviction would delete the certificate %q in slot %d: %s",
				errDeviceFull, c.Label, c.Slot, c.Why)
			continue
		}
		if oldest == nil || r.lastUsed.Load() < oldest.lastUsed.Load() {
			oldest = r
		}
		if sampled++; sampled == evictionSampleSize {
			break
		}
	}
	if oldest != nil {
		return oldest, nil
	}
	if kept {
		return nil, fmt.Errorf("%w, and device %s is full of keys that it could not load again before their rewrap",
			ErrRekey, s.device.Serial())
	}
	return nil, refusal
}

// ensureProvenKey proves one of the keys that were in the device at the start, so that it can be evicted. It reports whether one is proven.
func (s *SlotTable) ensureProvenKey(ctx context.Context) bool {
	view := s.device.node.View()
	s.reclassifyAll(view) // the reconciler may not have seen this state yet
	var refs []fsm.VersionRef
	s.mu.Lock()
	for ref := range s.unproven {
		if s.pendingLoads[ref] == nil { // that load may be the caller's own
			if refs = append(refs, ref); len(refs) == maxProofAttempts {
				break
			}
		}
	}
	s.mu.Unlock()
	for _, ref := range refs {
		key, hasKey := view.KeyByID(ref.Key)
		if version, ok := view.Version(ref.Key, ref.N); ok && hasKey {
			if r, err := s.AcquireKey(ctx, key, version, false); err == nil {
				s.ReleaseKey(r)
				break
			}
		}
	}
	return s.countProven() > 0
}

// resetMemoryEvictions records that the device had room for a key.
func (s *SlotTable) resetMemoryEvictions() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.memoryEvictions = 0
}

// evictForMemory evicts one key and leaves its slot free. It is for a device that has slots left but no
// memory. It waits while every key is in use. If evictions have made no room, it evicts no more
// keys until one fits.
func (s *SlotTable) evictForMemory(ctx context.Context) error {
	s.waiters.Add(1)
	defer s.waiters.Add(-1)
	for idle := 0; idle < maxEvictRetries; {
		s.mu.Lock()
		if s.memoryEvictions >= maxMemoryEvictions {
			s.mu.Unlock()
			return errDeviceFull
		}
		freed, none := s.slotFreed, s.loaded.count() == 0
		s.mu.Unlock()
		if none && (idle > 0 || !s.ensureProvenKey(ctx)) {
			idle++ // a key that is being loaded may soon be there to be evicted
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
