package device

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// slotRun is the smallest number of slots that are reserved at once, so that many new keys
	// cost one file write. A device with many slots reserves 1/slotShare of them at once.
	slotRun, slotShare = 64, 128
	// evictionSample is how many unused keys are compared to choose the one to evict. If there
	// are no more than this, it is the least recently used key.
	evictionSample = 64
	// fullRetries and fullPause are for a device that is out of memory and has no key to evict:
	// how often and after what pause freeSlot looks again.
	fullRetries = 20
	fullPause   = 20 * time.Millisecond
	// maxEvicted is how many keys are evicted for their memory before another key has to fit: the
	// largest key takes about as much as so many small ones. In some cards a deletion frees nothing.
	maxEvicted = 16
	// cleanupTime bounds a deletion that must be tried even if its caller has gone.
	cleanupTime = 30 * time.Second
	// retired is subtracted from the pins of a residence that is gone.
	retired = 1 << 30
)

// errDeviceFull: the device has no free slot and nothing may be evicted for this.
var errDeviceFull = errors.New("node: the device is full")

// Slots is the only allocator of the device's slots. A slot is free, taken by one operation, or
// holds an object. A proven key is a residence, which every use pins until it ends. Only unpinned
// residences whose blob is committed are evicted to make room. An operation owns its slot until
// it releases it, whatever happens to the device or to the table meanwhile.
type Slots struct {
	device    *Device
	residents sync.Map     // fsm.VersionRef to *residence: every use looks here
	clock     atomic.Int64 // counts uses, for eviction
	waiting   atomic.Int32 // operations that wait for a slot

	opening   wait.Lock // one enumeration at a time
	reserving wait.Lock // one change of the file at a time

	mu        sync.Mutex
	isOpen    bool
	life      uint64 // changes at the last closing
	count     int    // slots of the device
	changes   uint64 // counts changes of content, and closings
	content   map[hsm.Slot]*SlotContent
	emptied   map[hsm.Slot]uint64           // changes when an operation last left it empty
	unclaimed map[fsm.RequestID]int         // orphans of each request
	doubts    int                           // slots whose content is in doubt
	held      map[fsm.VersionRef]*residence // the same as residents
	found     map[fsm.VersionRef]hsm.Slot   // of an object that is not proven yet
	loads     map[fsm.VersionRef]*keyLoad
	runs      slotRuns
	damaged   error         // what was wrong with the file of the runs
	free      []hsm.Slot    // reserved slots without content, each listed once
	freed     chan struct{} // closed when a slot may have become free
	evicted   int           // keys evicted for their memory since a key last fitted
}

// residence is a proven key in a slot.
type residence struct {
	ref  fsm.VersionRef
	Slot hsm.Slot
	tag  ObjectTag
	identity
	pins atomic.Int32 // uses under way; below 0: it is gone
	used atomic.Int64 // clock of the last use
}

// identity is what a key was proven to be.
type identity struct {
	public      crypto.PublicKey // nil for AES
	spki, check []byte           // as in fsm.Material
}

func (i identity) is(version *fsm.Version) bool {
	return bytes.Equal(i.spki, version.Material.Public) && bytes.Equal(i.check, version.Material.Check)
}

// slotUse says what a slot holds.
type slotUse uint8

const (
	slotTaken     slotUse = iota + 1 // an operation owns it
	slotResident                     // a proven key
	slotFound                        // an object whose tag names a key, not proven yet
	slotSpare                        // the second object of a key
	slotOrphan                       // made by this node, and no key was committed for it
	slotDuplicate                    // made by this node, but another object became the key of its request
	slotAside                        // only an operator's command may touch it
	slotCopy                         // another program's object, whose key is a key of the cluster too
	slotDoubtful                     // an operation failed, and the content is unknown
)

type SlotContent struct {
	use       slotUse
	since     uint64 // value of changes when this was set
	Tag       ObjectTag
	ref       fsm.VersionRef
	Object    hsm.Object
	why       string // of slotAside and slotCopy
	early     bool   // of slotAside: no key of its request was known, which may change
	importMAC []byte // of an AES key without a tag: see untagged
}

func newSlotTable(d *Device) *Slots {
	t := &Slots{
		device: d, opening: wait.NewLock(), reserving: wait.NewLock(), freed: make(chan struct{}),
		content: make(map[hsm.Slot]*SlotContent), emptied: make(map[hsm.Slot]uint64),
	}
	t.reset()
	return t
}

func (t *Slots) reset() {
	t.unclaimed, t.doubts = make(map[fsm.RequestID]int), 0
	t.held = make(map[fsm.VersionRef]*residence)
	t.found = make(map[fsm.VersionRef]hsm.Slot)
	t.loads = make(map[fsm.VersionRef]*keyLoad)
	t.free, t.runs = nil, slotRuns{}
}

// Close forgets what the device holds, because it was changed, wiped or lost. Operations keep the
// slots that they own.
func (t *Slots) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.isOpen = false
	for _, r := range t.held {
		t.retire(r)
	}
	maps.DeleteFunc(t.content, func(_ hsm.Slot, c *SlotContent) bool { return c.use != slotTaken })
	t.reset()
	t.changes++
	t.life = t.changes // always: a listing that is under way must not open the table
	t.wake()
}

// retire takes a key out of use that is gone from the device, or may be. Uses that are under way
// keep the slot, so that they cannot find another key there. The last one releases it. With mu
// held.
func (t *Slots) retire(r *residence) (inUse bool) {
	delete(t.held, r.ref)
	t.residents.Delete(r.ref)
	if r.pins.Add(-retired) == -retired {
		return false
	}
	t.set(r.Slot, SlotContent{use: slotTaken})
	return true
}

// wake makes every operation that waits for a slot look again. With mu held.
func (t *Slots) wake() {
	close(t.freed)
	t.freed = make(chan struct{})
}

// pin returns a proven key, pinned until release, or nil if it is not here.
func (t *Slots) pin(ref fsm.VersionRef) *residence {
	value, ok := t.residents.Load(ref)
	if !ok {
		return nil
	}
	r := value.(*residence)
	for {
		pins := r.pins.Load()
		if pins < 0 {
			return nil
		}
		if r.pins.CompareAndSwap(pins, pins+1) {
			r.used.Store(t.clock.Add(1))
			return r
		}
	}
}

// Release ends a use.
func (t *Slots) Release(r *residence) {
	switch pins := r.pins.Add(-1); {
	case pins == -retired:
		t.leave(r.Slot)
	case pins == 0 && t.waiting.Load() > 0:
		t.mu.Lock()
		t.wake()
		t.mu.Unlock()
	}
}

// set says what a slot holds. With mu held.
func (t *Slots) set(slot hsm.Slot, c SlotContent) {
	t.unset(slot)
	t.changes++
	c.since = t.changes
	t.content[slot] = &c
	switch c.use {
	case slotDoubtful:
		t.doubts++
	case slotOrphan:
		t.unclaimed[c.Tag.request]++
	}
}

// unset forgets a slot: it is empty. With mu held.
func (t *Slots) unset(slot hsm.Slot) {
	c := t.content[slot]
	if c == nil {
		return
	}
	switch c.use {
	case slotDoubtful:
		t.doubts--
	case slotOrphan:
		if t.unclaimed[c.Tag.request]--; t.unclaimed[c.Tag.request] == 0 {
			delete(t.unclaimed, c.Tag.request)
		}
	}
	delete(t.content, slot)
}

// Take gives one empty slot to an operation. If no slot is empty, it evicts a key, if evict
// allows that, and waits while every key is in use. own is how many slots the operation has taken
// already: Take does not wait for those.
func (t *Slots) Take(ctx context.Context, evict bool, own int) (hsm.Slot, error) {
	t.waiting.Add(1)
	defer t.waiting.Add(-1)
	for {
		t.mu.Lock()
		if !t.isOpen {
			t.mu.Unlock()
			return 0, t.notOpen()
		}
		if len(t.free) > 0 {
			slot := t.takeFree()
			t.mu.Unlock()
			return slot, nil
		}
		hasSpace := t.runs.hasSpace(t.count)
		freed, hopeless := t.freed, len(t.held) == 0 && t.underWay() <= own
		t.mu.Unlock()
		if hasSpace {
			if err := t.reserve(ctx); err != nil {
				return 0, err
			}
			continue
		}
		if !evict || hopeless {
			return 0, errDeviceFull
		}
		slot, err := t.evict(ctx)
		if err != nil || slot != 0 {
			return slot, err
		}
		select {
		case <-freed:
		case <-ctx.Done():
			return 0, fmt.Errorf("node: all slots of the device are in use: %w", context.Cause(ctx))
		}
	}
}

// takeFree takes the last slot of free, which must not be empty. With mu held.
func (t *Slots) takeFree() hsm.Slot {
	last := len(t.free) - 1
	slot := t.free[last]
	t.free = t.free[:last]
	t.set(slot, SlotContent{use: slotTaken})
	return slot
}

// TakeTwo gives two empty slots if they are free at once and the request has no object yet.
func (t *Slots) TakeTwo(request fsm.RequestID) (one, two hsm.Slot, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.isOpen || len(t.free) < 2 || t.unclaimed[request] > 0 {
		return 0, 0, false
	}
	return t.takeFree(), t.takeFree(), true
}

// underWay counts the slots that operations own, which may become free. With mu held.
func (t *Slots) underWay() int {
	n := 0
	for _, c := range t.content {
		if c.use == slotTaken {
			n++
		}
	}
	return n
}

func (t *Slots) notOpen() error {
	if err := t.device.Usable(); err != nil {
		return err
	}
	t.device.Suspect()
	return fmt.Errorf("node: the device's keys are not listed yet: %w", hsm.ErrGone)
}

// knows reports whether an operation that ends can say what its slot holds. It cannot if the
// table was closed after the operation took the slot. The slot is then in doubt until the next
// enumeration. With mu held.
func (t *Slots) knows(slot hsm.Slot) bool {
	if c := t.content[slot]; c != nil && c.since > t.life {
		return true
	}
	t.set(slot, SlotContent{use: slotDoubtful})
	t.device.Suspect()
	return false
}

// PutBack ends an operation that left its slot empty.
func (t *Slots) PutBack(slot hsm.Slot) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.knows(slot) {
		return
	}
	t.changes++
	t.unset(slot)
	t.emptied[slot] = t.changes
	if t.runs.holds(slot) {
		t.free = append(t.free, slot)
	}
	t.wake()
}

// record ends an operation that left this content in its slot.
func (t *Slots) record(slot hsm.Slot, c SlotContent) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.knows(slot) {
		t.set(slot, c)
	}
}

// leave ends an operation that cannot say what its slot holds. The next enumeration tells.
func (t *Slots) leave(slot hsm.Slot) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.set(slot, SlotContent{use: slotDoubtful})
	t.device.Suspect()
}

// noticed marks slots in which another program has put objects since the last enumeration. The
// next one tells what they are.
func (t *Slots) noticed(objects []AsideObject) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, o := range objects {
		if t.isOpen && t.content[o.Slot] == nil {
			t.doubt(o.Slot)
		}
	}
}

// doubt marks a slot that should be empty and may not be. Nothing is put there before the next
// enumeration has told. With mu held.
func (t *Slots) doubt(slot hsm.Slot) {
	t.free = slices.DeleteFunc(t.free, func(free hsm.Slot) bool { return free == slot })
	t.set(slot, SlotContent{use: slotDoubtful})
	t.device.Suspect()
}

// Settle makes the object that an operation left in its slot a residence, pinned once. If the key
// has a residence already, because its creation and a load met, Settle pins that one, and this
// object becomes a spare.
func (t *Slots) Settle(slot hsm.Slot, version *fsm.Version, tag ObjectTag, public crypto.PublicKey) (*residence, error) {
	return t.settle(slot, version.Ref(), tag, identity{public, version.Material.Public, version.Material.Check})
}

func (t *Slots) settle(slot hsm.Slot, ref fsm.VersionRef, tag ObjectTag, proven identity) (*residence, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.knows(slot) {
		return nil, fmt.Errorf("node: the device was changed meanwhile: %w", hsm.ErrGone)
	}
	if old := t.held[ref]; old != nil && old.Slot != slot {
		old.pins.Add(1) // it cannot be withdrawn meanwhile: that takes mu
		old.used.Store(t.clock.Add(1))
		t.set(slot, SlotContent{use: slotSpare, Tag: tag, ref: ref, Object: hsm.Object{Slot: slot}})
		t.device.Upkeep.WakeUp()
		return old, nil
	}
	r := &residence{ref: ref, Slot: slot, tag: tag, identity: proven}
	r.pins.Store(1)
	r.used.Store(t.clock.Add(1))
	t.set(slot, SlotContent{use: slotResident, Tag: tag, ref: ref})
	if other, ok := t.found[ref]; ok { // another object of the key was listed meanwhile
		spare := *t.content[other]
		spare.use = slotSpare
		delete(t.found, ref)
		t.set(other, spare)
		t.device.Upkeep.WakeUp()
	}
	t.held[ref] = r
	t.residents.Store(ref, r)
	return r, nil
}

// withdrawLocked takes a key out of use if nobody uses it, and gives its slot to
// the caller.
func (t *Slots) withdrawLocked(r *residence) bool {
	if t.held[r.ref] != r || !r.pins.CompareAndSwap(0, -1) {
		return false
	}
	delete(t.held, r.ref)
	t.residents.Delete(r.ref)
	t.set(r.Slot, SlotContent{use: slotTaken})
	return true
}

// restore undoes withdrawLocked.
func (t *Slots) restore(r *residence) {
	fresh, err := t.settle(r.Slot, r.ref, r.tag, r.identity)
	if err != nil {
		return
	}
	fresh.used.Store(r.used.Load())
	t.Release(fresh)
}
