package device

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// evict empties the slot of the key that oldest finds, and gives the slot to the caller. It
// returns 0 if every key is in use.
func (t *Slots) evict(ctx context.Context) (hsm.Slot, error) {
	t.mu.Lock()
	var victim *residence
	for sampled := 0; ; sampled++ {
		victim = t.oldest()
		if victim == nil || t.withdrawLocked(victim) {
			break
		}
	}
	t.mu.Unlock()
	if victim == nil {
		return 0, nil
	}
	if err := t.drop(ctx, victim); err != nil {
		return 0, err
	}
	return victim.Slot, nil
}

// drop deletes a key that was withdrawn, and leaves its slot to the caller.
func (t *Slots) drop(ctx context.Context, victim *residence) error {
	if err := t.device.erase(ctx, victim.Slot); err != nil {
		if errors.Is(err, errDoubtful) {
			t.leave(victim.Slot)
		} else {
			t.restore(victim)
		}
		return fmt.Errorf("node: evict a key: %w", err)
	}
	t.device.Upkeep.gone(victim.ref)
	return nil
}

// isClash reports whether a device refused a key because it cannot hold it together with another one.
func isClash(err error) bool {
	var clash *hsm.ClashError
	return errors.As(err, &clash)
}

// evictConflicting evicts the key that is in the way of another one, if the device refused that one for this
// reason. It waits while the key is in use. It returns false if the refused key need not be tried again.
func (t *Slots) evictConflicting(ctx context.Context, refusal error) bool {
	var clash *hsm.ClashError
	if !errors.As(refusal, &clash) {
		return false
	}
	for range fullRetries {
		t.mu.Lock()
		var victim *residence
		c := t.content[clash.Slot]
		if c != nil && c.use == slotResident {
			victim = t.held[c.ref]
		}
		withdrawn := victim != nil && t.withdrawLocked(victim)
		t.mu.Unlock()
		switch {
		case withdrawn:
			if t.drop(ctx, victim) != nil {
				return false
			}
			t.PutBack(victim.Slot)
			return true
		case victim == nil || !wait.Sleep(ctx, fullPause):
			return false
		}
	}
	return false
}

// oldest returns the least recently used key of a sample of those that are not in use, or nil.
// With mu held.
func (t *Slots) oldest() *residence {
	var oldest *residence
	sampled := 0
	for _, r := range t.held {
		if r.pins.Load() != 0 {
			continue
		}
		if oldest == nil || r.used.Load() < oldest.used.Load() {
			oldest = r
		}
		if sampled++; sampled == evictionSample {
			break
		}
	}
	return oldest
}

// fitted records that the device had room for a key.
func (t *Slots) fitted() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.evicted = 0
}

// freeSlot evicts one key and leaves its slot free. It is for a device that has slots left but no
// memory. It waits while every key is in use. If evictions have made no room, it evicts no more
// keys until one fits.
func (t *Slots) freeSlot(ctx context.Context) error {
	t.waiting.Add(1)
	defer t.waiting.Add(-1)
	for idle := 0; idle < fullRetries; {
		t.mu.Lock()
		if t.evicted >= maxEvicted {
			t.mu.Unlock()
			return errDeviceFull
		}
		freed := t.freed
		if len(t.held) == 0 {
			idle++ // a key that is being loaded may soon be there to be evicted
		}
		t.mu.Unlock()
		slot, err := t.evict(ctx)
		if err != nil {
			return err
		}
		if slot != 0 {
			t.mu.Lock()
			t.evicted++
			t.mu.Unlock()
			t.PutBack(slot)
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
