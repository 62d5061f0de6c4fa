package device

import (
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/paged"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// noSlot stands for the absence of a slot. Slot numbers start at 1.
	noSlot hsm.Slot = 0

	// withdrawnRefCount is the loadedKey.refCount of an idle key that was taken out of use.
	withdrawnRefCount = -1

	// invalidatedBias is subtracted from loadedKey.refCount when a key is invalidated. This makes
	// the count negative while preserving the number of outstanding references.
	invalidatedBias = 1 << 30
)

// A SlotTable tracks what each slot of the device holds, and is the only allocator of slots. It is
// filled by a scan, which lists the device's objects ([SlotTable.ScanIfNeeded]).
//
// An operation that adds or deletes a key first claims the slot, for example with [SlotTable.Allocate].
// The claim gives it exclusive ownership. It ends the claim by stating what the slot now holds: nothing
// ([SlotTable.ReleaseEmpty]), a key ([SlotTable.RegisterKey]), another object, or unknown content. Only
// [Device.DeleteQuarantined] deletes a key without a claim, if the device is unusable or cannot be
// scanned.
//
// The device may also hold other programs' objects. To tell its own apart, the node reserves empty slots
// before it uses them, and lists them in the reservation file in its data directory ([slotReservation]).
//
// A key counts as loaded once it is proven, which means that the device has shown the object to be
// the key that the replicated state describes. An operation that uses a loaded key holds a reference
// to it, from [SlotTable.AcquireKey] to [SlotTable.ReleaseKey]. A loaded key without references may
// be evicted to make room, since it can be loaded again from its blob (its wrapped key).
//
// When the device fails or changes, [SlotTable.Invalidate] discards the table's content until the
// next scan. Claims and references survive this, so a slot is not reused while an operation still
// works with it. This prevents a slow operation from deleting, or signing with, a different key.
//
// The [Reconciler] is the background worker that loads missing keys and deletes unwanted objects. The
// table records which key versions the reconciler has to check.
type SlotTable struct {
	device        *Device
	loaded        loadedKeyIndex // the loaded keys; a lookup does not need mu
	lruClock      atomic.Int64   // logical clock that advances whenever a key is acquired
	waiters       atomic.Int32   // number of operations that may be waiting on slotFreed
	invalidations atomic.Uint64  // number of calls of Invalidate

	scanLock    wait.Lock // serialises scans
	reserveLock wait.Lock // serialises writes of the reservation file

	mu             sync.Mutex // protects the following fields
	valid          bool       // whether the device has been scanned since the last Invalidate
	invalidatedSeq uint64     // value of changeSeq after the last Invalidate
	capacity       int        // highest slot number that may be allocated
	changeSeq      uint64     // incremented by each change of a slot and by Invalidate

	// keySlots and otherSlots hold the table's entries; a slot without one counts as empty. keySlots has
	// the entries in the states slotLoaded and slotUnproven, and otherSlots has the rest. Nearly all are
	// in keySlots, whose entries contain no pointers for the garbage collector to follow. Use
	// contentLocked, setLocked and unsetLocked to access both.
	keySlots   keySlotTable
	otherSlots map[hsm.Slot]*SlotContent

	// emptiedDuringScan maps each slot that was emptied during the running scan to the value of
	// changeSeq at that time. It is nil if no scan is running. The scan's listing may still show the
	// deleted object, and this tells the scan to ignore it.
	emptiedDuringScan map[hsm.Slot]uint64

	destroyed       map[fsm.VersionRef]bool         // destroyed versions that may still be in the device
	touched         touchedSet                      // versions that the reconciler must check again
	orphanCounts    map[fsm.RequestID]int           // number of slots in slotOrphan, by request
	unknownCount    int                             // number of slots in slotUnknown
	unproven        map[fsm.VersionRef]hsm.Slot     // the slots in slotUnproven, by version
	pendingLoads    map[fsm.VersionRef]*pendingLoad // loads in progress
	reserved        slotReservation                 // the slots that this node has reserved
	fileErr         error                           // first damage found in the reservation file
	free            []hsm.Slot                      // reserved slots that are empty, without duplicates
	slotFreed       chan struct{}                   // closed and replaced to wake the waiters
	memoryEvictions int                             // evictions for lack of device memory since a key last fitted

	certifiedKeys map[hsm.Slot]hsm.Object // keys that had a certificate attached at the last scan
}

// provenKey is the immutable part of a [loadedKey].
type provenKey struct {
	ref          fsm.VersionRef
	Slot         hsm.Slot
	tag          ObjectTag
	materialHash materialHash
}

// A loadedKey is a proven key in a slot of the device.
type loadedKey struct {
	provenKey

	// refCount is the number of operations that are using the key. It is negative once the key has
	// been taken out of use, which happens in two ways:
	//
	//   - An idle key is withdrawn, so that it can be deleted (withdrawIfIdleLocked). The count is
	//     withdrawnRefCount.
	//   - A key is invalidated, because the device may no longer hold it (invalidateKeyLocked). The count
	//     is the number of remaining references minus invalidatedBias.
	refCount atomic.Int32

	lastUsed atomic.Int64 // value of SlotTable.lruClock when the key was last acquired
}

// IsInvalidated reports whether the key was taken out of use after the caller acquired it, for
// example because the device was erased.
func (k *loadedKey) IsInvalidated() bool { return k.refCount.Load() < 0 }

// A materialHash identifies what a key was proven against. It covers the version's public key and
// the check value by which a symmetric key is recognised.
type materialHash [sha256.Size]byte

// hashMaterial returns the materialHash of version.
func hashMaterial(version *fsm.Version) materialHash {
	m := &version.Material
	buf := make([]byte, 0, 192) // large enough for an elliptic curve key
	// The length prefix makes the boundary between the two fields unambiguous.
	buf = binary.BigEndian.AppendUint32(buf, uint32(len(m.Check)))
	buf = append(buf, m.Check...)
	buf = append(buf, m.Public...)
	return sha256.Sum256(buf)
}

// A slotState classifies a slot that is not available for allocation.
//
// Orphans and duplicates are left over from key creations. A node tags each new object with the ID of
// the request that creates it ([ObjectTag]), and commits the key to the replicated state afterwards. The
// object is an orphan if the state has no key for that request. It is a duplicate if the request was
// retried and a different key was committed. Unlike a spare, a duplicate is thus not a copy of the key.
// An object that might not be this node's, or is from another incarnation, is quarantined instead.
type slotState uint8

const (
	slotClaimed     slotState = iota + 1 // owned by an operation
	slotLoaded                           // a proven key
	slotUnproven                         // an object that appears to be a key, but is not proven yet
	slotSpare                            // an additional copy of a key that is in another slot
	slotOrphan                           // created by this node for a request without a known key
	slotDuplicate                        // created by this node, but its request committed another key
	slotQuarantined                      // an object that is left alone until an operator decides
	slotForeignCopy                      // another program's copy of one of the cluster's keys
	slotUnknown                          // unknown until the next scan, as after a failed operation
	slotBlocked                          // empty, but a key here would overwrite a leftover certificate
)

// SlotContent is what the node knows about one slot.
type SlotContent struct {
	state     slotState
	changeSeq uint64         // value of SlotTable.changeSeq when this entry was stored
	Tag       ObjectTag      // zero if the object has no valid tag
	ref       fsm.VersionRef // the key version that the object is associated with, if any
	Object    hsm.Object     // the object as the device described it; may be incomplete
	reason    string         // explains slotQuarantined and slotForeignCopy to the operator

	// provisional marks a quarantined object whose classification may change when the replicated
	// state catches up, typically because no key is known yet for its request. It may also be set for
	// an orphan or a duplicate.
	provisional bool

	// importMAC identifies a symmetric key that has no tag. It is the key's MAC of a fixed message, which
	// the state records for imported keys. See [untaggedObject].
	importMAC []byte
}

// A keySlot is the compact form of [SlotContent] for the states slotLoaded and slotUnproven.
type keySlot struct {
	state     slotState
	changeSeq uint64
	tag       ObjectTag
	ref       fsm.VersionRef
}

type keySlotTable = paged.Table[hsm.Slot, keySlot]

// newSlotTable returns a table that is invalid until its first scan.
func newSlotTable(d *Device) *SlotTable {
	s := &SlotTable{
		device:      d,
		scanLock:    wait.NewLock(),
		reserveLock: wait.NewLock(),
		slotFreed:   make(chan struct{}),
		otherSlots:  make(map[hsm.Slot]*SlotContent),
		loaded:      loadedKeyIndex{ids: make(map[fsm.VersionRef]uint64)},
	}
	s.resetLocked()
	return s
}

// resetLocked clears most of the bookkeeping about the device's content. The caller is responsible for
// s.loaded and s.otherSlots.
func (s *SlotTable) resetLocked() {
	s.orphanCounts = make(map[fsm.RequestID]int)
	s.unknownCount = 0
	s.keySlots = keySlotTable{}
	s.destroyed = make(map[fsm.VersionRef]bool)
	s.touched = touchedSet{all: true}
	s.unproven = make(map[fsm.VersionRef]hsm.Slot)
	s.pendingLoads = make(map[fsm.VersionRef]*pendingLoad)
	s.free = nil
	s.reserved = slotReservation{}
}

// Invalidate discards what the table knows about the device's content, for example because the
// device was replaced, erased or unplugged. Running operations retain their slots.
func (s *SlotTable) Invalidate() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.valid = false
	// Count the call even if the table was already invalid, so that a running scan is discarded.
	s.invalidations.Add(1)
	for key := range s.loaded.all {
		s.invalidateKeyLocked(key)
	}
	maps.DeleteFunc(s.otherSlots, func(_ hsm.Slot, c *SlotContent) bool { return c.state != slotClaimed })
	s.resetLocked()
	s.changeSeq++
	s.invalidatedSeq = s.changeSeq
	s.wakeWaitersLocked()
}

// invalidateKeyLocked takes a key out of use because the device may no longer hold it, and reports
// whether operations are still using it.
//
// If they are, the slot is claimed on their behalf, so that no other key can be put there, and the
// last ReleaseKey ends the claim. Otherwise the caller must update the slot's entry.
func (s *SlotTable) invalidateKeyLocked(key *loadedKey) (inUse bool) {
	s.loaded.remove(key.ref)
	refs := key.refCount.Add(-invalidatedBias) + invalidatedBias // the count before the subtraction
	if refs == 0 {
		return false
	}
	s.setLocked(key.Slot, SlotContent{state: slotClaimed})
	return true
}

// wakeWaitersLocked wakes the operations that are waiting for a free slot or an idle key.
func (s *SlotTable) wakeWaitersLocked() {
	close(s.slotFreed)
	s.slotFreed = make(chan struct{})
}

// acquireIfLoaded returns a reference to the loaded key for ref, or nil if there is none. This is
// the fast path of every key operation, so it avoids s.mu, which a scan can hold for a long time.
func (s *SlotTable) acquireIfLoaded(ref fsm.VersionRef) *loadedKey {
	key := s.loaded.get(ref)
	if key == nil {
		return nil
	}
	for {
		refs := key.refCount.Load()
		if refs < 0 {
			return nil // taken out of use since the lookup
		}
		if key.refCount.CompareAndSwap(refs, refs+1) {
			key.lastUsed.Store(s.lruClock.Add(1))
			return key
		}
	}
}

// ReleaseKey releases a reference that AcquireKey or RegisterKey returned.
func (s *SlotTable) ReleaseKey(key *loadedKey) {
	refs := key.refCount.Add(-1)
	switch {
	case refs == -invalidatedBias:
		// This was the last reference to an invalidated key, so end the claim that invalidateKeyLocked made.
		s.releaseUnknown(key.Slot)
	case refs == 0 && s.waiters.Load() > 0:
		// The key is idle now, so a waiter may be able to evict it.
		s.mu.Lock()
		s.wakeWaitersLocked()
		s.mu.Unlock()
	}
}

// contentLocked returns the entry for slot, or nil if the slot is empty.
func (s *SlotTable) contentLocked(slot hsm.Slot) *SlotContent {
	if k := s.keySlots.Get(slot); k != nil {
		return &SlotContent{
			state:     k.state,
			changeSeq: k.changeSeq,
			Tag:       k.tag,
			ref:       k.ref,
			Object:    hsm.Object{Slot: slot},
		}
	}
	return s.otherSlots[slot]
}

// isEmptyLocked reports whether the table has no entry for slot.
func (s *SlotTable) isEmptyLocked(slot hsm.Slot) bool {
	return s.keySlots.Get(slot) == nil && s.otherSlots[slot] == nil
}

// setLocked replaces the entry for slot and stamps it with a new changeSeq. It does not update
// s.loaded, s.unproven or s.free. If a key enters or leaves the slot, touchLocked has the reconciler
// check that version again.
func (s *SlotTable) setLocked(slot hsm.Slot, content SlotContent) {
	s.unsetLocked(slot)
	s.changeSeq++
	if content.state == slotLoaded || content.state == slotUnproven {
		*s.keySlots.Put(slot) = keySlot{
			state:     content.state,
			changeSeq: s.changeSeq,
			tag:       content.Tag,
			ref:       content.ref,
		}
		s.touchLocked(content.ref)
		return
	}

	// new(content) allocates a copy. Unlike &content, it does not make the parameter escape to the heap,
	// which saves an allocation in the common case above.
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

// unsetLocked removes the entry for slot, if there is one.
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
		s.orphanCounts[c.Tag.request]--
		if s.orphanCounts[c.Tag.request] == 0 {
			delete(s.orphanCounts, c.Tag.request)
		}
	}
	delete(s.otherSlots, slot)
}
