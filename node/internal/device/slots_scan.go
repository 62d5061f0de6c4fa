package device

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file fills the [SlotTable] by scanning the device: it lists the objects and classifies each
// one against the replicated state. A node stores an [ObjectTag] with every object that it creates.
// The tag names the request that created the key, which leads to the key's version in the state. An
// object that matches a version is only unproven: before its first use, the device must prove that the
// object really is that key. The key then counts as loaded. [slotState] lists the other classes.
//
// A scan only classifies. It then wakes the reconciler, the background worker that loads missing keys and
// deletes unwanted objects.
//
// Listing can be slow, so other operations continue during a scan, and the listing may be stale
// when it arrives. Each entry of the table therefore carries a sequence number (changeSeq), and a
// scan leaves alone the entries that changed after it began.

// ScanIfNeeded scans the device, unless the table already knows the content of every slot. It
// returns an error if the device is not usable. It does not modify the device.
func (s *SlotTable) ScanIfNeeded(ctx context.Context) error {
	if s.isFullyKnown() {
		return s.device.CheckUsable()
	}
	if err := s.scanLock.Acquire(ctx); err != nil {
		return err
	}
	defer s.scanLock.Release()

	// The device may be erased during this call. An erasure first marks the device as unusable, and then
	// invalidates the table. Reading the two in the opposite order ensures that at least one is noticed:
	// either CheckUsable fails, or the count of invalidations changes after it was read here.
	invalidations := s.invalidations.Load()
	if err := s.device.CheckUsable(); err != nil {
		return err
	}
	if s.isFullyKnown() {
		return nil // another call scanned the device while this one waited for scanLock
	}
	health := s.device.health.Load()

	s.mu.Lock()
	startSeq := s.changeSeq
	s.emptiedDuringScan = make(map[hsm.Slot]uint64)
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.emptiedDuringScan = nil
	}()

	// The reservation lists the slots that this node has set aside for its own objects.
	reservation, damageErr, err := readReservation(s.device.node.Files(), health.Info.Serial)
	if err != nil {
		return err
	}
	objects, matchedKeys, err := s.device.listAndMatchKeys(ctx)
	if err != nil {
		return fmt.Errorf("node: cannot list the device's keys: %w", err)
	}
	view := s.device.node.View()
	// An object without a tag can still be one of the cluster's keys. Match those by their public keys.
	untaggedVersions := matchVersions(view, filterUntagged(objects))

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.invalidations.Load() != invalidations {
		return errors.New("node: the device changed while its keys were being listed")
	}
	s.recordFileErrLocked(damageErr)
	if !s.valid {
		// This is the first scan since the node started, or since the device failed or changed.
		s.valid = true
		s.reserved = reservation
		s.capacity = health.Info.Slots
	}
	s.applyScanLocked(view, objects, matchedKeys, untaggedVersions, startSeq)
	s.recordCertificatesLocked(objects)
	s.wakeWaitersLocked()
	s.device.reconciler.WakeUp()
	return nil
}

// isValid reports whether the device has been scanned since the table was last invalidated.
func (s *SlotTable) isValid() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.valid
}

// isFullyKnown reports whether the table is valid and has no slot with unknown content.
func (s *SlotTable) isFullyKnown() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.valid && s.unknownCount == 0
}

// A listedKey is an object that was matched to a key version while the device was being listed. It
// is not proven yet.
type listedKey struct {
	slot hsm.Slot
	tag  ObjectTag
	ref  fsm.VersionRef
}

// listAndMatchKeys lists the device. Each object is returned in either keys or objects.
//
// Some devices can hold so many objects that reading them all in full is slow. They implement
// [hsm.Searcher], which offers a cheap summary of each object. If the summary matches a key version, the
// object is returned in keys. Otherwise it is read in full and returned in objects. For a device that
// is not a Searcher, keys is empty.
func (d *Device) listAndMatchKeys(ctx context.Context) (objects []hsm.Object, keys []listedKey, err error) {
	view, info := d.node.View(), d.health.Load().Info
	// publicIndex finds a version by its request and public key. Building it reads all versions, so that
	// is done only on demand.
	publicIndex := sync.OnceValue(view.PublicIndex)

	// collectOrSelect either adds the object to keys, or returns true to have it read in full.
	collectOrSelect := func(summary hsm.Summary) bool {
		tag, hasTag := parseTag(summary.Tag)
		if !hasTag {
			return true
		}
		var ref fsm.VersionRef
		var matched bool
		if len(summary.Public) > 0 {
			ref, matched = publicIndex().Match(tag.request, summary.Public)
		} else {
			// A summary without a public key is that of a symmetric key or of an RSA key. An RSA key does
			// not match here, and so is read in full.
			ref, matched = findSymmetricVersion(view, tag, summary.Type)
		}
		if matched {
			keys = append(keys, listedKey{slot: summary.Slot, tag: tag, ref: ref})
		}
		return !matched
	}
	objects, err = d.searchObjects(ctx, func(device hsm.Searcher) ([]hsm.Object, error) {
		// Start with an empty slice each time, since the search is repeated after a login.
		keys = make([]listedKey, 0, max(0, info.Slots-info.FreeSlots))
		return device.Select(ctx, collectOrSelect)
	})
	return objects, keys, err
}

// searchObjects runs search on the device, logging in if necessary. If the device does not support
// searching, it returns all objects instead.
func (d *Device) searchObjects(
	ctx context.Context, search func(hsm.Searcher) ([]hsm.Object, error),
) ([]hsm.Object, error) {
	return d.listUnlessPaused(ctx, func(device hsm.Device) ([]hsm.Object, error) {
		// The node's device is always wrapped in a meteredDevice, whose search method has that fallback.
		return device.(meteredDevice).search(ctx, search)
	})
}

// findSymmetricVersion returns the version that the request in tag created. It reports whether that
// version exists, is a symmetric key of the given type, and can be the key in the tag's object. It cannot
// if the object predates the version, that is, was created in an earlier incarnation.
func findSymmetricVersion(view *fsm.View, tag ObjectTag, keyType hsm.KeyType) (fsm.VersionRef, bool) {
	version, ok := view.VersionByRequest(tag.request)
	if !ok || !keyType.Symmetric() || tag.predates(version) {
		return fsm.VersionRef{}, false
	}
	key, ok := view.KeyByID(version.Key)
	return version.Ref(), ok && key.Type == keyType
}

// applyScanLocked updates the table from the results of listAndMatchKeys. untaggedVersions holds,
// by slot, the versions that match objects without a tag. startSeq is the value that s.changeSeq
// had when the scan began.
func (s *SlotTable) applyScanLocked(
	view *fsm.View, objects []hsm.Object, keys []listedKey, untaggedVersions map[hsm.Slot]*fsm.Version, startSeq uint64,
) {
	// unlisted ends up with the slots that have an entry in the table but are not in the listing. The
	// entries are in s.keySlots for loaded and unproven keys, and in s.otherSlots for everything else.
	unlisted := make(map[hsm.Slot]bool, s.keySlots.Len()+len(s.otherSlots))
	for slot := range s.keySlots.All {
		unlisted[slot] = true
	}
	for slot := range s.otherSlots {
		unlisted[slot] = true
	}
	if s.keySlots.Len() == 0 {
		s.unproven = make(map[fsm.VersionRef]hsm.Slot, len(keys)) // allocate the full size at once
	}

	for _, key := range keys {
		delete(unlisted, key.slot)
		if s.overridesListingLocked(key.slot, startSeq) {
			continue
		}
		s.dropUnprovenAtLocked(key.slot)
		c := s.classifyKeyLocked(SlotContent{Tag: key.tag, ref: key.ref, Object: hsm.Object{Slot: key.slot}})
		s.setLocked(key.slot, c)
	}
	for _, object := range objects {
		delete(unlisted, object.Slot)
		if s.overridesListingLocked(object.Slot, startSeq) {
			continue
		}
		s.dropUnprovenAtLocked(object.Slot)
		c := s.classifyLocked(view, object)
		if c.isUntagged() {
			c = s.classifyUntaggedLocked(view, c, untaggedVersions[object.Slot])
		}
		s.setLocked(object.Slot, c)
	}
	// An unlisted object has vanished, unless its entry is newer than the listing or an operation owns it.
	for slot := range unlisted {
		if c := s.contentLocked(slot); c.changeSeq <= startSeq && c.state != slotClaimed {
			s.removeVanishedLocked(slot, c)
		}
	}

	// A certificate can remain in the device after its key was deleted. Its KeySlot is then the empty slot
	// of that key. A new key in that slot would overwrite the certificate, so block the slot.
	for _, object := range objects {
		if object.KeySlot != noSlot && s.isEmptyLocked(object.KeySlot) {
			s.setLocked(object.KeySlot, SlotContent{state: slotBlocked})
		}
	}
	s.rebuildFreeListLocked()
}

// overridesListingLocked reports whether the table knows more about slot than a listing that began
// at startSeq. That is the case if the slot has changed since then, is owned by an operation, or
// holds a proven key.
func (s *SlotTable) overridesListingLocked(slot hsm.Slot, startSeq uint64) bool {
	if s.emptiedDuringScan[slot] > startSeq {
		return true // the object was deleted after it was listed
	}
	c := s.contentLocked(slot)
	if c == nil {
		return false
	}
	return c.changeSeq > startSeq || c.state == slotClaimed || c.state == slotLoaded
}

// rebuildFreeListLocked sets s.free to the reserved slots that are empty.
func (s *SlotTable) rebuildFreeListLocked() {
	// Slots are allocated from the end of s.free, so append the lowest one last.
	s.free = s.free[:0]
	for _, run := range slices.Backward(s.reserved.Runs) {
		first, last := run[0], min(run[1], hsm.Slot(s.capacity))
		for slot := last; slot >= first; slot-- {
			if s.isEmptyLocked(slot) {
				s.free = append(s.free, slot)
			}
		}
	}
}

// removeVanishedLocked removes the entry c of a slot that a scan found to be empty. If operations
// are still using a key that was in the slot, the slot remains claimed until they finish.
func (s *SlotTable) removeVanishedLocked(slot hsm.Slot, c *SlotContent) {
	if key := s.loaded.get(c.ref); c.state == slotLoaded && key != nil && key.Slot == slot {
		s.device.reconciler.recordNotHeld(c.ref)
		if inUse := s.invalidateKeyLocked(key); inUse {
			return
		}
	}
	s.dropUnprovenAtLocked(slot)
	s.changeSeq++
	s.unsetLocked(slot)
}

// dropUnprovenAtLocked removes the entry of s.unproven that points to slot, if there is one.
func (s *SlotTable) dropUnprovenAtLocked(slot hsm.Slot) {
	if k := s.keySlots.Get(slot); k != nil && k.state == slotUnproven && s.unproven[k.ref] == slot {
		s.dropUnprovenLocked(k.ref)
	}
}

// dropUnprovenLocked removes ref from s.unproven.
func (s *SlotTable) dropUnprovenLocked(ref fsm.VersionRef) {
	delete(s.unproven, ref)
	if len(s.unproven) == 0 {
		// A map does not shrink, so replace it to free its memory.
		s.unproven = make(map[fsm.VersionRef]hsm.Slot)
	}
}

// classifyLocked returns the entry for object, based on its tag and on view. An object without a
// valid tag is quarantined. classifyLocked may add the object to s.unproven, so the caller must store
// the entry in the table to keep the two consistent.
func (s *SlotTable) classifyLocked(view *fsm.View, object hsm.Object) SlotContent {
	tag, hasTag := parseTag(object.Tag)
	c := SlotContent{state: slotQuarantined, Tag: tag, Object: object}
	if !hasTag {
		c.reason = reasonForeign
		return c
	}
	version, ok := view.VersionByRequest(tag.request)
	if !ok {
		return s.classifyOrphanLocked(view, c)
	}
	c.ref = version.Ref()
	if key, ok := view.KeyByID(version.Key); !ok || key.Type != object.Type {
		c.reason = "its request made a key of another type"
		return c
	}
	if tag.predates(version) || !publicKeyMayMatch(object, version) {
		// Typically, the request was attempted more than once, and another attempt's key was committed.
		// The losing object is called a duplicate. It is deleted later, or is quarantined if it might not be
		// this node's or is from another incarnation.
		return s.classifyDuplicateLocked(view, c)
	}
	return s.classifyKeyLocked(c)
}

// classifyKeyLocked completes the entry for an object that appears to be the key c.ref. The object
// is a spare (a redundant copy) if the table already has that key. Otherwise it is unproven, and is
// added to s.unproven.
func (s *SlotTable) classifyKeyLocked(c SlotContent) SlotContent {
	if _, found := s.unproven[c.ref]; found || s.loaded.get(c.ref) != nil {
		c.state = slotSpare
		return c
	}
	c.state = slotUnproven
	s.unproven[c.ref] = c.Object.Slot
	return c
}

// reclassifyAll classifies again the objects whose keys were missing from the replicated state when
// they were scanned. This is common at startup, when the scan runs while the log is being replayed.
func (s *SlotTable) reclassifyAll(view *fsm.View) {
	s.reclassifyUntagged(view)
	s.reclassifyTagged(view)
}

// reclassifyTagged classifies again each orphan and each provisionally quarantined object whose
// request has a key version in view.
func (s *SlotTable) reclassifyTagged(view *fsm.View) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, c := range s.otherSlots {
		awaitsKey := c.state == slotOrphan || (c.state == slotQuarantined && c.provisional)
		if !awaitsKey {
			continue
		}
		if _, ok := view.VersionByRequest(c.Tag.request); ok {
			updated := s.classifyLocked(view, c.Object)
			s.setLocked(slot, updated)
			s.device.reconciler.WakeUp()
		}
	}
}

// classifyOrphanLocked completes the entry for a tagged object that is not a key in view. The result
// is provisional, because view may be stale. c.state must be slotQuarantined.
//
// The object is an orphan, a leftover of this node's own key creation, if it is in a slot that this node
// reserved and was created in the cluster's current incarnation. The reconciler may then abort the
// request and delete the object. Any other object remains quarantined.
func (s *SlotTable) classifyOrphanLocked(view *fsm.View, c SlotContent) SlotContent {
	cluster, ok := view.Cluster()
	c.provisional = true
	switch {
	case !s.reserved.contains(c.Object.Slot):
		c.reason = "this node did not reserve its slot"
	case !ok || c.Tag.Incarnation != cluster.Incarnation:
		c.reason = fmt.Sprintf("it was made in incarnation %d of the cluster", c.Tag.Incarnation)
	default:
		c.state = slotOrphan
	}
	return c
}

// publicKeyMayMatch reports whether object and version have the same public key. If either has
// none, it returns true, since only a proof can decide.
func publicKeyMayMatch(object hsm.Object, version *fsm.Version) bool {
	if object.Public == nil || len(version.Material.Public) == 0 {
		return true
	}
	public, err := keytype.MarshalPublic(object.Public)
	return err == nil && bytes.Equal(public, version.Material.Public)
}

// Summary returns a summary of the device's objects, or the zero value if the table is not valid.
// The lists in the summary are sorted by slot.
func (s *SlotTable) Summary() ObjectSummary {
	stateIncomplete := s.device.node.StateMayBeIncomplete()
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.valid {
		return ObjectSummary{}
	}

	summary := ObjectSummary{
		Slots:    s.capacity,
		Loaded:   s.loaded.count(),
		Unproven: s.keySlots.Len() - s.loaded.count(),
	}
	for slot, c := range s.otherSlots {
		switch c.state {
		case slotSpare:
			summary.Unproven++
		case slotOrphan, slotDuplicate:
			summary.Orphans++
		case slotQuarantined:
			if c.provisional && stateIncomplete {
				summary.Undetermined++
				continue
			}
			summary.Quarantined = append(summary.Quarantined, c.toQuarantinedObject(slot))
		case slotForeignCopy:
			summary.ForeignCopies = append(summary.ForeignCopies, c.toQuarantinedObject(slot))
		}
	}

	// A certificate that is stored with a key has no entry of its own in the table. It counts as a foreign
	// copy if the cluster has a renewal of it, and as quarantined if the cluster has neither it nor a renewal.
	for slot := range s.certifiedKeys {
		certificate, state := s.certificateLocked(slot)
		if state == slotQuarantined && !stateIncomplete {
			summary.Quarantined = append(summary.Quarantined, certificate)
		} else if state == slotForeignCopy {
			summary.ForeignCopies = append(summary.ForeignCopies, certificate)
		}
	}

	for _, list := range [][]QuarantinedObject{summary.Quarantined, summary.ForeignCopies} {
		slices.SortFunc(list, func(a, b QuarantinedObject) int { return int(a.Slot) - int(b.Slot) })
	}
	return summary
}

func (c *SlotContent) toQuarantinedObject(slot hsm.Slot) QuarantinedObject {
	return QuarantinedObject{
		Slot:        slot,
		Type:        c.Object.Type,
		Label:       text.SanitiseLabel(c.Object.Label),
		Incarnation: c.Tag.Incarnation,
		Why:         c.reason,
	}
}

// An ObjectSummary summarises the content of a device.
type ObjectSummary struct {
	Slots    int // the table's capacity; 0 if the table is not valid
	Loaded   int // proven keys
	Unproven int // keys that are not proven yet, and spare copies of keys
	Orphans  int // orphans and duplicates: this node's objects that are not, or not yet, a committed key

	// Quarantined lists the objects that are left alone until an operator decides.
	Quarantined []QuarantinedObject

	// ForeignCopies lists other programs' copies of the cluster's keys, and certificates of which
	// the cluster has a renewal.
	ForeignCopies []QuarantinedObject

	// Undetermined counts the objects that would be quarantined, but may yet turn out to be keys of
	// the cluster because the node has not caught up with the replicated state.
	Undetermined int
}

// A QuarantinedObject describes an object that the node leaves alone until an operator decides. The
// entries of [ObjectSummary.ForeignCopies] have this type too.
type QuarantinedObject struct {
	Slot        hsm.Slot
	Type        hsm.KeyType
	Label       string
	Incarnation uint64 // the cluster's incarnation when it was created; 0 if it has no tag
	Why         string // the reason why it is left alone
}
