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
	// minReservedSlots is the smallest number of slots that are reserved at once, so that many new keys
	// cost one file write. A device with many slots reserves 1/reservationDivisor of them at once.
	minReservedSlots, reservationDivisor = 64, 128
	// evictionSampleSize is how many unused keys are compared to choose the one to evict. If there
	// are no more than this, it is the least recently used key.
	evictionSampleSize = 64
	// maxEvictRetries and evictRetryDelay are for a device that is out of memory and has no key to evict:
	// how often and after what pause evictForMemory looks again.
	maxEvictRetries = 20
	evictRetryDelay = 20 * time.Millisecond
	// maxMemoryEvictions is how many keys are evicted for their memory before another key has to fit: the
	// largest key takes about as much as so many small ones. In some cards a deletion frees nothing.
	maxMemoryEvictions = 16
	// maxProofAttempts is how many keys ensureProvenKey tries.
	maxProofAttempts = 4
	// deleteTimeout bounds a deletion that must be tried even if its caller has gone.
	deleteTimeout = 30 * time.Second
	// invalidatedBias is subtracted from the pins of a residence that is gone.
	invalidatedBias = 1 << 30
)

// errDeviceFull: the device has no free slot and nothing may be evicted for this.
var errDeviceFull = errors.New("node: the device is full")

// SlotTable is the only allocator of the device's slots. A slot is free, taken by one operation, or
// holds an object. A proven key is a residence, which every use pins until it ends. Only unpinned
// residences whose blob is committed are evicted to make room. An operation owns its slot until
// it releases it, whatever happens to the device or to the table meanwhile.
type SlotTable struct {
	device        *Device
	loaded        loadedKeyIndex // every use looks here
	lruClock      atomic.Int64   // counts uses, for eviction
	waiters       atomic.Int32   // operations that wait for a slot
	invalidations atomic.Uint64  // counts calls of Close

	scanLock    wait.Lock // one enumeration at a time
	reserveLock wait.Lock // one change of the file at a time

	mu                sync.Mutex
	valid             bool
	invalidatedSeq    uint64                    // changes at the last closing
	capacity          int                       // slots of the device
	changeSeq         uint64                    // counts changes of content, and closings
	keySlots          keySlotTable              // the slots that are resident or found, which are nearly all
	otherSlots        map[hsm.Slot]*SlotContent // the other slots that are not empty
	emptiedDuringScan map[hsm.Slot]uint64       // changes when an operation left it empty; nil: no enumeration is under way
	destroyed         map[fsm.VersionRef]bool   // held or found, and seen to be destroyed
	touched           touchedSet
	orphanCounts      map[fsm.RequestID]int       // orphans of each request
	unknownCount      int                         // slots whose content is in doubt
	unproven          map[fsm.VersionRef]hsm.Slot // of an object that is not proven yet
	pendingLoads      map[fsm.VersionRef]*pendingLoad
	reserved          slotReservation
	fileErr           error         // what was wrong with the file of the runs
	free              []hsm.Slot    // reserved slots without content, each listed once
	slotFreed         chan struct{} // closed when a slot may have become free
	memoryEvictions   int           // keys evicted for their memory since a key last fitted

	certifiedKeys map[hsm.Slot]hsm.Object // keys that were listed with a certificate; protected by mu
}

// provenKey is the part of a residence that never changes.
type provenKey struct {
	ref          fsm.VersionRef
	Slot         hsm.Slot
	tag          ObjectTag
	materialHash materialHash
}

// loadedKey is a proven key in a slot.
type loadedKey struct {
	provenKey
	refCount atomic.Int32 // uses under way; below 0: it is gone
	lastUsed atomic.Int64 // clock of the last use
}

// IsInvalidated reports whether a pinned key has been taken out of use, for example because the device is erased.
func (r *loadedKey) IsInvalidated() bool { return r.refCount.Load() < 0 }

// materialHash is what a key was proven to be: a hash of its public key and its check.
type materialHash [sha256.Size]byte

func hashMaterial(version *fsm.Version) materialHash {
	m := &version.Material
	both := binary.BigEndian.AppendUint32(make([]byte, 0, 192), uint32(len(m.Check)))
	return sha256.Sum256(append(append(both, m.Check...), m.Public...))
}

// slotState says what a slot holds.
type slotState uint8

const (
	slotClaimed     slotState = iota + 1 // an operation owns it
	slotLoaded                           // a proven key
	slotUnproven                         // an object whose tag names a key, not proven yet
	slotSpare                            // the second object of a key
	slotOrphan                           // made by this node, and no key was committed for it
	slotDuplicate                        // made by this node, but another object became the key of its request
	slotQuarantined                      // only an operator's command may touch it
	slotForeignCopy                      // another program's object, whose key is a key of the cluster too
	slotUnknown                          // an operation failed, and the content is unknown
	slotBlocked                          // empty, but a key in it would overwrite a quarantined certificate
)

// SlotContent is what the node knows about the object in one slot.
type SlotContent struct {
	state       slotState
	changeSeq   uint64 // value of changes when this was set
	Tag         ObjectTag
	ref         fsm.VersionRef
	Object      hsm.Object
	reason      string // of slotQuarantined and slotForeignCopy
	provisional bool   // of slotQuarantined: no key of its request was known, which may change
	importMAC   []byte // of an AES key without a tag: see untagged
}

// keySlot is the part of a SlotContent that counts for a key which is resident or found.
type keySlot struct {
	state     slotState
	changeSeq uint64
	tag       ObjectTag
	ref       fsm.VersionRef
}

type keySlotTable = paged.Table[hsm.Slot, keySlot]

func newSlotTable(d *Device) *SlotTable {
	t := &SlotTable{
		device: d, scanLock: wait.NewLock(), reserveLock: wait.NewLock(), slotFreed: make(chan struct{}),
		otherSlots: make(map[hsm.Slot]*SlotContent), loaded: loadedKeyIndex{ids: make(map[fsm.VersionRef]uint64)},
	}
	t.resetLocked()
	return t
}

func (s *SlotTable) resetLocked() {
	s.orphanCounts, s.unknownCount = make(map[fsm.RequestID]int), 0
	s.keySlots, s.destroyed, s.touched = keySlotTable{}, make(map[fsm.VersionRef]bool), touchedSet{all: true}
	s.unproven = make(map[fsm.VersionRef]hsm.Slot)
	s.pendingLoads = make(map[fsm.VersionRef]*pendingLoad)
	s.free, s.reserved = nil, slotReservation{}
}

// Invalidate forgets what the device holds, because it was changed, wiped or lost. Operations keep the
// slots that they own.
func (s *SlotTable) Invalidate() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.valid = false
	s.invalidations.Add(1) // always: a listing that is under way must not open the table
	for r := range s.loaded.all {
		s.invalidateKeyLocked(r)
	}
	maps.DeleteFunc(s.otherSlots, func(_ hsm.Slot, c *SlotContent) bool { return c.state != slotClaimed })
	s.resetLocked()
	s.changeSeq++
	s.invalidatedSeq = s.changeSeq
	s.wakeWaitersLocked()
}

// invalidateKeyLocked takes a key out of use that is gone from the device, or may be. Uses that are under way
// keep the slot, so that they cannot find another key there. The last one releases it. With mu
// held.
func (s *SlotTable) invalidateKeyLocked(r *loadedKey) (inUse bool) {
	s.loaded.remove(r.ref)
	if r.refCount.Add(-invalidatedBias) == -invalidatedBias {
		return false
	}
	s.setLocked(r.Slot, SlotContent{state: slotClaimed})
	return true
}

// wakeWaitersLocked makes every operation that waits for a slot look again. With mu held.
func (s *SlotTable) wakeWaitersLocked() {
	close(s.slotFreed)
	s.slotFreed = make(chan struct{})
}

// acquireIfLoaded returns a proven key, pinned until release, or nil if it is not here.
func (s *SlotTable) acquireIfLoaded(ref fsm.VersionRef) *loadedKey {
	r := s.loaded.get(ref)
	if r == nil {
		return nil
	}
	for {
		pins := r.refCount.Load()
		if pins < 0 {
			return nil
		}
		if r.refCount.CompareAndSwap(pins, pins+1) {
			r.lastUsed.Store(s.lruClock.Add(1))
			return r
		}
	}
}

// ReleaseKey ends a use.
func (s *SlotTable) ReleaseKey(r *loadedKey) {
	switch pins := r.refCount.Add(-1); {
	case pins == -invalidatedBias:
		s.releaseUnknown(r.Slot)
	case pins == 0 && s.waiters.Load() > 0:
		s.mu.Lock()
		s.wakeWaitersLocked()
		s.mu.Unlock()
	}
}

// contentLocked returns what a slot holds, or nil if it is empty. With mu held.
func (s *SlotTable) contentLocked(slot hsm.Slot) *SlotContent {
	if k := s.keySlots.Get(slot); k != nil {
		return &SlotContent{state: k.state, changeSeq: k.changeSeq, Tag: k.tag, ref: k.ref, Object: hsm.Object{Slot: slot}}
	}
	return s.otherSlots[slot]
}

// isEmptyLocked reports whether the table has nothing in a slot. With mu held.
func (s *SlotTable) isEmptyLocked(slot hsm.Slot) bool {
	return s.keySlots.Get(slot) == nil && s.otherSlots[slot] == nil
}

// setLocked says what a slot holds. With mu held.
func (s *SlotTable) setLocked(slot hsm.Slot, content SlotContent) {
	s.unsetLocked(slot)
	s.changeSeq++
	if content.state == slotLoaded || content.state == slotUnproven {
		*s.keySlots.Put(slot) = keySlot{content.state, s.changeSeq, content.Tag, content.ref}
		s.touchLocked(content.ref)
		return
	}
	c := new(content)
	c.changeSeq = s.changeSeq
	s.otherSlots[slot] = c
	switch c.state {
	case slotUnknown:
		s.unknownCount++
	case slotOrphan:
		s.orphanCounts[c.Tag.request]++
	}
}

// unsetLocked forgets a slot: it is empty. With mu held.
func (s *SlotTable) unsetLocked(slot hsm.Slot) {
	if k := s.keySlots.Get(slot); k != nil {
		s.keySlots.Delete(slot)
		s.touchLocked(k.ref)
		return
	}
	c := s.otherSlots[slot]
	if c == nil {
		return
	}
	switch c.state {
	case slotUnknown:
		s.unknownCount--
	case slotOrphan:
		if s.orphanCounts[c.Tag.request]--; s.orphanCounts[c.Tag.request] == 0 {
			delete(s.orphanCounts, c.Tag.request)
		}
	}
	delete(s.otherSlots, slot)
}

// Allocate gives one empty slot to an operation. If no slot is empty, it evicts a key, if evict
// allows that, and waits while every key is in use. own is how many slots the operation has taken
// already: Take does not wait for those.
func (s *SlotTable) Allocate(ctx context.Context, evict bool, own int) (hsm.Slot, error) {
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
		hasSpace := s.reserved.canGrow(s.capacity)
		freed, hopeless := s.slotFreed, s.loaded.count() == 0 && s.countClaimedLocked() <= own
		s.mu.Unlock()
		if hasSpace {
			if err := s.reserveMore(ctx); err != nil {
				return 0, err
			}
			continue
		}
		if !evict || hopeless && !s.ensureProvenKey(ctx) {
			return 0, errDeviceFull
		}
		slot, err := s.evictLRU(ctx)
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

// claimFreeLocked takes the last slot of free, which must not be empty. With mu held.
func (s *SlotTable) claimFreeLocked() hsm.Slot {
	last := len(s.free) - 1
	slot := s.free[last]
	s.free = s.free[:last]
	s.setLocked(slot, SlotContent{state: slotClaimed})
	return slot
}

// TryAllocatePair gives two empty slots if they are free at once and the request has no object yet.
func (s *SlotTable) TryAllocatePair(request fsm.RequestID) (one, two hsm.Slot, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.valid || len(s.free) < 2 || s.orphanCounts[request] > 0 {
		return 0, 0, false
	}
	return s.claimFreeLocked(), s.claimFreeLocked(), true
}

// countClaimedLocked counts the slots that operations own, which may become free. With mu held.
func (s *SlotTable) countClaimedLocked() int {
	n := 0
	for _, c := range s.otherSlots {
		if c.state == slotClaimed {
			n++
		}
	}
	return n
}

func (s *SlotTable) notScannedError() error {
	if err := s.device.CheckUsable(); err != nil {
		return err
	}
	s.device.RequestProbe()
	return fmt.Errorf("node: the device's keys are not listed yet: %w", hsm.ErrGone)
}

// checkClaimLocked reports whether an operation that ends can say what its slot holds. It cannot if the
// table was closed after the operation took the slot. The slot is then in doubt until the next
// enumeration. With mu held.
func (s *SlotTable) checkClaimLocked(slot hsm.Slot) bool {
	if c := s.contentLocked(slot); c != nil && c.changeSeq > s.invalidatedSeq {
		return true
	}
	s.setLocked(slot, SlotContent{state: slotUnknown})
	s.device.RequestProbe()
	return false
}

// ReleaseEmpty ends an operation that left its slot empty.
func (s *SlotTable) ReleaseEmpty(slot hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.checkClaimLocked(slot) {
		return
	}
	s.changeSeq++
	s.unsetLocked(slot)
	if s.emptiedDuringScan != nil {
		s.emptiedDuringScan[slot] = s.changeSeq
	}
	if s.reserved.contains(slot) {
		s.free = append(s.free, slot)
	}
	s.wakeWaitersLocked()
}

// releaseWithContent ends an operation that left this content in its slot.
func (s *SlotTable) releaseWithContent(slot hsm.Slot, c SlotContent) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.checkClaimLocked(slot) {
		s.setLocked(slot, c)
	}
}

// releaseUnknown ends an operation that cannot say what its slot holds. The next enumeration tells.
func (s *SlotTable) releaseUnknown(slot hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.setLocked(slot, SlotContent{state: slotUnknown})
	s.device.RequestProbe()
}

// markUnexpectedObjects marks slots in which another program has put objects since the last enumeration. The
// next one tells what they are.
func (s *SlotTable) markUnexpectedObjects(objects []QuarantinedObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range objects {
		if s.valid && s.isEmptyLocked(o.Slot) {
			s.markUnknownLocked(o.Slot)
		}
	}
}

// markUnknownLocked marks a slot that should be empty and may not be. Nothing is put there before the next
// enumeration has told. With mu held.
func (s *SlotTable) markUnknownLocked(slot hsm.Slot) {
	s.free = slices.DeleteFunc(s.free, func(free hsm.Slot) bool { return free == slot })
	s.setLocked(slot, SlotContent{state: slotUnknown})
	s.device.RequestProbe()
}

// RegisterKey makes the object that an operation left in its slot a residence, pinned once. If the key
// has a residence already, because its creation and a load met, Settle pins that one, and this
// object becomes a spare.
func (s *SlotTable) RegisterKey(slot hsm.Slot, version *fsm.Version, tag ObjectTag) (*loadedKey, error) {
	return s.registerKey(slot, version.Ref(), tag, hashMaterial(version))
}

func (s *SlotTable) registerKey(slot hsm.Slot, ref fsm.VersionRef, tag ObjectTag, proven materialHash) (*loadedKey, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.checkClaimLocked(slot) {
		return nil, fmt.Errorf("node: the device was changed meanwhile: %w", hsm.ErrGone)
	}
	if old := s.loaded.get(ref); old != nil && old.Slot != slot {
		old.refCount.Add(1) // it cannot be withdrawn meanwhile: that takes mu
		old.lastUsed.Store(s.lruClock.Add(1))
		s.setLocked(slot, SlotContent{state: slotSpare, Tag: tag, ref: ref, Object: hsm.Object{Slot: slot}})
		s.device.reconciler.WakeUp()
		return old, nil
	}
	s.setLocked(slot, SlotContent{state: slotLoaded, Tag: tag, ref: ref})
	if other, ok := s.unproven[ref]; ok { // another object of the key was listed meanwhile
		spare := *s.contentLocked(other)
		spare.state = slotSpare
		s.dropUnprovenLocked(ref)
		s.setLocked(other, spare)
		s.device.reconciler.WakeUp()
	}
	r := s.loaded.add(provenKey{ref, slot, tag, proven})
	r.lastUsed.Store(s.lruClock.Add(1))
	return r, nil
}

// withdrawIfIdleLocked takes a key out of use if nobody uses it, and gives its slot to
// the caller.
func (s *SlotTable) withdrawIfIdleLocked(r *loadedKey) bool {
	if s.loaded.get(r.ref) != r || !r.refCount.CompareAndSwap(0, -1) {
		return false
	}
	s.loaded.remove(r.ref)
	s.setLocked(r.Slot, SlotContent{state: slotClaimed})
	return true
}

// undoWithdraw undoes withdrawIfIdleLocked.
func (s *SlotTable) undoWithdraw(r *loadedKey) {
	fresh, err := s.registerKey(r.Slot, r.ref, r.tag, r.materialHash)
	if err != nil {
		return
	}
	fresh.lastUsed.Store(r.lastUsed.Load())
	s.ReleaseKey(fresh)
}
