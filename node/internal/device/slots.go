package device

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/paged"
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
	// maxProofs is how many keys proveFound tries.
	maxProofs = 4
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
	device   *Device
	held     residences    // every use looks here
	clock    atomic.Int64  // counts uses, for eviction
	waiting  atomic.Int32  // operations that wait for a slot
	closings atomic.Uint64 // counts calls of Close

	opening   wait.Lock // one enumeration at a time
	reserving wait.Lock // one change of the file at a time

	mu        sync.Mutex
	isOpen    bool
	life      uint64                    // changes at the last closing
	count     int                       // slots of the device
	changes   uint64                    // counts changes of content, and closings
	keys      keySlots                  // the slots that are resident or found, which are nearly all
	content   map[hsm.Slot]*SlotContent // the other slots that are not empty
	emptied   map[hsm.Slot]uint64       // changes when an operation left it empty; nil: no enumeration is under way
	doomed    map[fsm.VersionRef]bool   // held or found, and seen to be destroyed
	touched   touched
	unclaimed map[fsm.RequestID]int       // orphans of each request
	doubts    int                         // slots whose content is in doubt
	found     map[fsm.VersionRef]hsm.Slot // of an object that is not proven yet
	loads     map[fsm.VersionRef]*keyLoad
	runs      slotRuns
	damaged   error         // what was wrong with the file of the runs
	free      []hsm.Slot    // reserved slots without content, each listed once
	freed     chan struct{} // closed when a slot may have become free
	evicted   int           // keys evicted for their memory since a key last fitted

	certified map[hsm.Slot]hsm.Object // keys that were listed with a certificate; protected by mu
}

// provenKey is the part of a residence that never changes.
type provenKey struct {
	ref      fsm.VersionRef
	Slot     hsm.Slot
	tag      ObjectTag
	identity identity
}

// residence is a proven key in a slot.
type residence struct {
	provenKey
	pins atomic.Int32 // uses under way; below 0: it is gone
	used atomic.Int64 // clock of the last use
}

// IsGone reports whether a pinned key has been taken out of use, for example because the device is erased.
func (r *residence) IsGone() bool { return r.pins.Load() < 0 }

// identity is what a key was proven to be: a hash of its public key and its check.
type identity [sha256.Size]byte

func identityOf(version *fsm.Version) identity {
	m := &version.Material
	both := binary.BigEndian.AppendUint32(make([]byte, 0, 192), uint32(len(m.Check)))
	return sha256.Sum256(append(append(both, m.Check...), m.Public...))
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
	slotBlocked                      // empty, but a key in it would overwrite a quarantined certificate
)

// SlotContent is what the node knows about the object in one slot.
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

// keySlot is the part of a SlotContent that counts for a key which is resident or found.
type keySlot struct {
	use   slotUse
	since uint64
	tag   ObjectTag
	ref   fsm.VersionRef
}

type keySlots = paged.Table[hsm.Slot, keySlot]

func newSlotTable(d *Device) *Slots {
	t := &Slots{
		device: d, opening: wait.NewLock(), reserving: wait.NewLock(), freed: make(chan struct{}),
		content: make(map[hsm.Slot]*SlotContent), held: residences{numbers: make(map[fsm.VersionRef]uint64)},
	}
	t.reset()
	return t
}

func (s *Slots) reset() {
	s.unclaimed, s.doubts = make(map[fsm.RequestID]int), 0
	s.keys, s.doomed, s.touched = keySlots{}, make(map[fsm.VersionRef]bool), touched{all: true}
	s.found = make(map[fsm.VersionRef]hsm.Slot)
	s.loads = make(map[fsm.VersionRef]*keyLoad)
	s.free, s.runs = nil, slotRuns{}
}

// Close forgets what the device holds, because it was changed, wiped or lost. Operations keep the
// slots that they own.
func (s *Slots) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isOpen = false
	s.closings.Add(1) // always: a listing that is under way must not open the table
	for r := range s.held.all {
		s.retire(r)
	}
	maps.DeleteFunc(s.content, func(_ hsm.Slot, c *SlotContent) bool { return c.use != slotTaken })
	s.reset()
	s.changes++
	s.life = s.changes
	s.wake()
}

// retire takes a key out of use that is gone from the device, or may be. Uses that are under way
// keep the slot, so that they cannot find another key there. The last one releases it. With mu
// held.
func (s *Slots) retire(r *residence) (inUse bool) {
	s.held.remove(r.ref)
	if r.pins.Add(-retired) == -retired {
		return false
	}
	s.set(r.Slot, SlotContent{use: slotTaken})
	return true
}

// wake makes every operation that waits for a slot look again. With mu held.
func (s *Slots) wake() {
	close(s.freed)
	s.freed = make(chan struct{})
}

// pin returns a proven key, pinned until release, or nil if it is not here.
func (s *Slots) pin(ref fsm.VersionRef) *residence {
	r := s.held.get(ref)
	if r == nil {
		return nil
	}
	for {
		pins := r.pins.Load()
		if pins < 0 {
			return nil
		}
		if r.pins.CompareAndSwap(pins, pins+1) {
			r.used.Store(s.clock.Add(1))
			return r
		}
	}
}

// Release ends a use.
func (s *Slots) Release(r *residence) {
	switch pins := r.pins.Add(-1); {
	case pins == -retired:
		s.leave(r.Slot)
	case pins == 0 && s.waiting.Load() > 0:
		s.mu.Lock()
		s.wake()
		s.mu.Unlock()
	}
}

// at returns what a slot holds, or nil if it is empty. With mu held.
func (s *Slots) at(slot hsm.Slot) *SlotContent {
	if k := s.keys.Get(slot); k != nil {
		return &SlotContent{use: k.use, since: k.since, Tag: k.tag, ref: k.ref, Object: hsm.Object{Slot: slot}}
	}
	return s.content[slot]
}

// isEmpty reports whether the table has nothing in a slot. With mu held.
func (s *Slots) isEmpty(slot hsm.Slot) bool { return s.keys.Get(slot) == nil && s.content[slot] == nil }

// set says what a slot holds. With mu held.
func (s *Slots) set(slot hsm.Slot, content SlotContent) {
	s.unset(slot)
	s.changes++
	if content.use == slotResident || content.use == slotFound {
		*s.keys.Put(slot) = keySlot{content.use, s.changes, content.Tag, content.ref}
		s.touch(content.ref)
		return
	}
	c := new(content)
	c.since = s.changes
	s.content[slot] = c
	switch c.use {
	case slotDoubtful:
		s.doubts++
	case slotOrphan:
		s.unclaimed[c.Tag.request]++
	}
}

// unset forgets a slot: it is empty. With mu held.
func (s *Slots) unset(slot hsm.Slot) {
	if k := s.keys.Get(slot); k != nil {
		s.keys.Delete(slot)
		s.touch(k.ref)
		return
	}
	c := s.content[slot]
	if c == nil {
		return
	}
	switch c.use {
	case slotDoubtful:
		s.doubts--
	case slotOrphan:
		if s.unclaimed[c.Tag.request]--; s.unclaimed[c.Tag.request] == 0 {
			delete(s.unclaimed, c.Tag.request)
		}
	}
	delete(s.content, slot)
}

// Take gives one empty slot to an operation. If no slot is empty, it evicts a key, if evict
// allows that, and waits while every key is in use. own is how many slots the operation has taken
// already: Take does not wait for those.
func (s *Slots) Take(ctx context.Context, evict bool, own int) (hsm.Slot, error) {
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	for {
		s.mu.Lock()
		if !s.isOpen {
			s.mu.Unlock()
			return 0, s.notOpen()
		}
		if len(s.free) > 0 {
			slot := s.takeFree()
			s.mu.Unlock()
			return slot, nil
		}
		hasSpace := s.runs.hasSpace(s.count)
		freed, hopeless := s.freed, s.held.count() == 0 && s.underWay() <= own
		s.mu.Unlock()
		if hasSpace {
			if err := s.reserve(ctx); err != nil {
				return 0, err
			}
			continue
		}
		if !evict || hopeless && !s.proveFound(ctx) {
			return 0, errDeviceFull
		}
		slot, err := s.evict(ctx)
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
func (s *Slots) takeFree() hsm.Slot {
	last := len(s.free) - 1
	slot := s.free[last]
	s.free = s.free[:last]
	s.set(slot, SlotContent{use: slotTaken})
	return slot
}

// TakeTwo gives two empty slots if they are free at once and the request has no object yet.
func (s *Slots) TakeTwo(request fsm.RequestID) (one, two hsm.Slot, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isOpen || len(s.free) < 2 || s.unclaimed[request] > 0 {
		return 0, 0, false
	}
	return s.takeFree(), s.takeFree(), true
}

// underWay counts the slots that operations own, which may become free. With mu held.
func (s *Slots) underWay() int {
	n := 0
	for _, c := range s.content {
		if c.use == slotTaken {
			n++
		}
	}
	return n
}

func (s *Slots) notOpen() error {
	if err := s.device.Usable(); err != nil {
		return err
	}
	s.device.Suspect()
	return fmt.Errorf("node: the device's keys are not listed yet: %w", hsm.ErrGone)
}

// knows reports whether an operation that ends can say what its slot holds. It cannot if the
// table was closed after the operation took the slot. The slot is then in doubt until the next
// enumeration. With mu held.
func (s *Slots) knows(slot hsm.Slot) bool {
	if c := s.at(slot); c != nil && c.since > s.life {
		return true
	}
	s.set(slot, SlotContent{use: slotDoubtful})
	s.device.Suspect()
	return false
}

// PutBack ends an operation that left its slot empty.
func (s *Slots) PutBack(slot hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.knows(slot) {
		return
	}
	s.changes++
	s.unset(slot)
	if s.emptied != nil {
		s.emptied[slot] = s.changes
	}
	if s.runs.holds(slot) {
		s.free = append(s.free, slot)
	}
	s.wake()
}

// record ends an operation that left this content in its slot.
func (s *Slots) record(slot hsm.Slot, c SlotContent) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.knows(slot) {
		s.set(slot, c)
	}
}

// leave ends an operation that cannot say what its slot holds. The next enumeration tells.
func (s *Slots) leave(slot hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.set(slot, SlotContent{use: slotDoubtful})
	s.device.Suspect()
}

// noticed marks slots in which another program has put objects since the last enumeration. The
// next one tells what they are.
func (s *Slots) noticed(objects []AsideObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range objects {
		if s.isOpen && s.isEmpty(o.Slot) {
			s.doubt(o.Slot)
		}
	}
}

// doubt marks a slot that should be empty and may not be. Nothing is put there before the next
// enumeration has told. With mu held.
func (s *Slots) doubt(slot hsm.Slot) {
	s.free = slices.DeleteFunc(s.free, func(free hsm.Slot) bool { return free == slot })
	s.set(slot, SlotContent{use: slotDoubtful})
	s.device.Suspect()
}

// Settle makes the object that an operation left in its slot a residence, pinned once. If the key
// has a residence already, because its creation and a load met, Settle pins that one, and this
// object becomes a spare.
func (s *Slots) Settle(slot hsm.Slot, version *fsm.Version, tag ObjectTag) (*residence, error) {
	return s.settle(slot, version.Ref(), tag, identityOf(version))
}

func (s *Slots) settle(slot hsm.Slot, ref fsm.VersionRef, tag ObjectTag, proven identity) (*residence, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.knows(slot) {
		return nil, fmt.Errorf("node: the device was changed meanwhile: %w", hsm.ErrGone)
	}
	if old := s.held.get(ref); old != nil && old.Slot != slot {
		old.pins.Add(1) // it cannot be withdrawn meanwhile: that takes mu
		old.used.Store(s.clock.Add(1))
		s.set(slot, SlotContent{use: slotSpare, Tag: tag, ref: ref, Object: hsm.Object{Slot: slot}})
		s.device.reconciler.WakeUp()
		return old, nil
	}
	s.set(slot, SlotContent{use: slotResident, Tag: tag, ref: ref})
	if other, ok := s.found[ref]; ok { // another object of the key was listed meanwhile
		spare := *s.at(other)
		spare.use = slotSpare
		s.unfind(ref)
		s.set(other, spare)
		s.device.reconciler.WakeUp()
	}
	r := s.held.add(provenKey{ref, slot, tag, proven})
	r.used.Store(s.clock.Add(1))
	return r, nil
}

// withdrawLocked takes a key out of use if nobody uses it, and gives its slot to
// the caller.
func (s *Slots) withdrawLocked(r *residence) bool {
	if s.held.get(r.ref) != r || !r.pins.CompareAndSwap(0, -1) {
		return false
	}
	s.held.remove(r.ref)
	s.set(r.Slot, SlotContent{use: slotTaken})
	return true
}

// restore undoes withdrawLocked.
func (s *Slots) restore(r *residence) {
	fresh, err := s.settle(r.Slot, r.ref, r.tag, r.identity)
	if err != nil {
		return
	}
	fresh.used.Store(r.used.Load())
	s.Release(fresh)
}
