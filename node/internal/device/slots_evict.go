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

// evict empties the slot of the key that oldest finds, and gives the slot to the caller. It
// returns 0 if every key is in use.
func (s *Slots) evict(ctx context.Context) (hsm.Slot, error) {
	s.mu.Lock()
	var victim *residence
	var refusal error
	for {
		victim, refusal = s.oldest()
		if victim == nil || s.withdrawLocked(victim) {
			break
		}
	}
	s.mu.Unlock()
	if victim == nil {
		return 0, refusal
	}
	if err := s.drop(ctx, victim); err != nil {
		return 0, err
	}
	return victim.Slot, nil
}

// drop deletes a key that was withdrawn, and leaves its slot to the caller.
func (s *Slots) drop(ctx context.Context, victim *residence) error {
	err := s.device.attestations.rescue(context.WithoutCancel(ctx), s.device.Serial())
	if err == nil {
		err = s.device.erase(ctx, victim.Slot)
	}
	if err != nil {
		if errors.Is(err, errDoubtful) {
			s.leave(victim.Slot)
		} else {
			s.restore(victim)
		}
		return fmt.Errorf("node: evict a key: %w", err)
	}
	s.device.reconciler.gone(victim.ref)
	return nil
}

// isClash reports whether a device refused a key because it cannot hold it together with another one.
func isClash(err error) bool {
	var clash *hsm.ClashError
	return errors.As(err, &clash)
}

// evictConflicting evicts the key that is in the way of another one, if the device refused that one for this
// reason. It waits while the key is in use or being loaded. It returns false if the refused key need not be tried again.
func (s *Slots) evictConflicting(ctx context.Context, refusal error) bool {
	var clash *hsm.ClashError
	if !errors.As(refusal, &clash) {
		return false
	}
	for range fullRetries {
		s.mu.Lock()
		var victim *residence
		c := s.keys.Get(clash.Slot)
		if c != nil && c.use == slotResident && s.device.loadsAgain(c.ref) {
			victim = s.held.get(c.ref)
		}
		withdrawn := victim != nil && s.withdrawLocked(victim)
		other := s.content[clash.Slot]
		loading := other != nil && other.use == slotTaken // upkeep may load a key again as soon as it is evicted
		s.mu.Unlock()
		switch {
		case withdrawn:
			if s.drop(ctx, victim) != nil {
				return false
			}
			s.PutBack(victim.Slot)
			return true
		case victim == nil && !loading, !wait.Sleep(ctx, fullPause):
			return false
		}
	}
	return false
}

// oldest returns the least recently used key of a sample of those that are not in use, or nil.
// In the latter case, it returns an error if it has skipped a key whose eviction would lose that key or a
// certificate. The caller must hold s.mu.
func (s *Slots) oldest() (oldest *residence, refusal error) {
	sampled, kept := 0, false
	for r := range s.held.all {
		if r.pins.Load() != 0 {
			continue
		}
		if !s.device.loadsAgain(r.ref) {
			kept = true
			continue
		}
		if c, use := s.certificateLocked(r.Slot); use == slotAside {
			refusal = fmt.Errorf("%w, and an eviction would delete the certificate %q in slot %d: %s",
				errDeviceFull, c.Label, c.Slot, c.Why)
			continue
		}
		if oldest == nil || r.used.Load() < oldest.used.Load() {
			oldest = r
		}
		if sampled++; sampled == evictionSample {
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

// proveFound proves one of the keys that were in the device at the start, so that it can be evicted. It reports whether one is proven.
func (s *Slots) proveFound(ctx context.Context) bool {
	view := s.device.node.View()
	s.recognise(view) // the reconciler may not have seen this state yet
	var refs []fsm.VersionRef
	s.mu.Lock()
	for ref := range s.found {
		if s.loads[ref] == nil { // that load may be the caller's own
			if refs = append(refs, ref); len(refs) == maxProofs {
				break
			}
		}
	}
	s.mu.Unlock()
	for _, ref := range refs {
		key, hasKey := view.KeyByID(ref.Key)
		if version, ok := view.Version(ref.Key, ref.N); ok && hasKey {
			if r, err := s.Acquire(ctx, key, version, false); err == nil {
				s.Release(r)
				break
			}
		}
	}
	return s.countProven() > 0
}

// fitted records that the device had room for a key.
func (s *Slots) fitted() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.evicted = 0
}

// freeSlot evicts one key and leaves its slot free. It is for a device that has slots left but no
// memory. It waits while every key is in use. If evictions have made no room, it evicts no more
// keys until one fits.
func (s *Slots) freeSlot(ctx context.Context) error {
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	for idle := 0; idle < fullRetries; {
		s.mu.Lock()
		if s.evicted >= maxEvicted {
			s.mu.Unlock()
			return errDeviceFull
		}
		freed, none := s.freed, s.held.count() == 0
		s.mu.Unlock()
		if none && (idle > 0 || !s.proveFound(ctx)) {
			idle++ // a key that is being loaded may soon be there to be evicted
		}
		slot, err := s.evict(ctx)
		if err != nil {
			return err
		}
		if slot != 0 {
			s.mu.Lock()
			s.evicted++
			s.mu.Unlock()
			s.PutBack(slot)
			return nil
		}
		timer := time.NewTimer(fullPause)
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
