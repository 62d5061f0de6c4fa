package device

import (
	"context"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// LoadAgainForTest loads a key that is in the device into another slot too, as happens when a
// load meets the key's creation.
func LoadAgainForTest(ctx context.Context, d *Device, key *fsm.Key, version *fsm.Version) error {
	slots, tag := d.slots, ObjectTag{}
	slots.mu.Lock()
	tag = slots.loaded.get(version.Ref()).tag
	slots.mu.Unlock()
	slot, err := slots.allocateAndUnwrap(ctx, key, version, tag, false)
	if err != nil {
		return err
	}
	residence, err := slots.RegisterKey(slot, version, tag)
	if err == nil {
		slots.ReleaseKey(residence)
	}
	return err
}

// WakesUnderLocksForTest reports whether the reconciler can be woken while the lock of the slots is held.
func WakesUnderLocksForTest(d *Device) bool {
	d.slots.mu.Lock()
	defer d.slots.mu.Unlock()
	woken := make(chan struct{})
	go func() {
		d.reconciler.WakeUp()
		close(woken)
	}()
	select {
	case <-woken:
		return true
	case <-time.After(5 * time.Second):
		return false
	}
}

// ListedEarlyForTest marks a key's object as one that was listed before the state knew the key,
// as happens at a start while the log is still being replayed.
func ListedEarlyForTest(d *Device, key *fsm.Key, version *fsm.Version) error {
	slots := d.slots
	slots.mu.Lock()
	defer slots.mu.Unlock()
	held := slots.loaded.get(version.Ref())
	if held == nil || slots.invalidateKeyLocked(held) {
		return errors.New("the key is not here, or in use")
	}
	slots.setLocked(held.Slot, SlotContent{state: slotOrphan, Tag: held.tag,
		Object: hsm.Object{Slot: held.Slot, Type: key.Type, Attributes: hsm.Attributes{Tag: held.tag.Bytes()}}})
	return nil
}

// ListAnewForTest lists the device as after an operation with an unknown outcome.
func ListAnewForTest(ctx context.Context, d *Device) error {
	t := d.slots
	doubt := func(more int) {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.unknownCount += more
	}
	doubt(1)
	defer doubt(-1)
	return t.ScanIfNeeded(ctx)
}

// TagForTest returns the tag of an object that was made for a request.
func TagForTest(request fsm.RequestID, incarnation, index uint64) []byte {
	return ObjectTag{request, incarnation, index}.Bytes()
}

// ComparedAllForTest returns when the reconciler last compared all versions. Call it while the node's goroutines are
// blocked.
func ComparedAllForTest(d *Device) time.Time { return d.reconciler.loader.lastRebuildAt }

// InvalidateSlotsForTest marks the slot table as invalid until the next scan.
func InvalidateSlotsForTest(d *Device) {
	d.slots.mu.Lock()
	defer d.slots.mu.Unlock()
	d.slots.valid = false
}
