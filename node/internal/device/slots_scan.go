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

// ScanIfNeeded lists the objects in the device and finds out what each one is. It deletes nothing. It
// does not touch the entries of slots that an operation has taken or changed meanwhile.
func (s *SlotTable) ScanIfNeeded(ctx context.Context) error {
	if s.isFullyKnown() {
		return s.device.CheckUsable()
	}
	if err := s.scanLock.Take(ctx); err != nil {
		return err
	}
	defer s.scanLock.Give()
	closings := s.invalidations.Load()                                 // before the health is read: an erasure changes that first
	if err := s.device.CheckUsable(); err != nil || s.isFullyKnown() { // another call has listed them
		return err
	}
	health := s.device.health.Load()
	s.mu.Lock()
	began := s.changeSeq
	s.emptiedDuringScan = make(map[hsm.Slot]uint64)
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.emptiedDuringScan = nil
	}()
	runs, damage, err := readReservation(s.device.node.Files(), health.Info.Serial)
	if err != nil {
		return err
	}
	listed, keys, err := s.device.listAndMatchKeys(ctx)
	if err != nil {
		return fmt.Errorf("node: list the device's keys: %w", err)
	}
	view := s.device.node.View()
	known := matchVersions(view, filterUntagged(listed))
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.invalidations.Load() != closings {
		return errors.New("node: the device was changed while its keys were listed")
	}
	s.recordFileErrLocked(damage)
	if !s.valid {
		s.valid, s.reserved, s.capacity = true, runs, health.Info.Slots
	}
	s.applyScanLocked(view, listed, keys, known, began)
	s.recordCertificatesLocked(listed)
	s.wakeWaitersLocked()
	s.device.reconciler.WakeUp()
	return nil
}

func (s *SlotTable) isValid() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.valid
}

// isFullyKnown tells whether the table is open and knows what every slot holds.
func (s *SlotTable) isFullyKnown() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.valid && s.unknownCount == 0
}

// listedKey is an object that is the key of a version, as far as is known without a proof.
type listedKey struct {
	slot hsm.Slot
	tag  ObjectTag
	ref  fsm.VersionRef
}

// listAndMatchKeys lists the device. Objects of a [hsm.Searcher] whose summaries show whose keys they are come
// as keys, and not as objects.
func (d *Device) listAndMatchKeys(ctx context.Context) (objects []hsm.Object, keys []listedKey, err error) {
	view, info := d.node.View(), d.health.Load().Info
	publics := sync.OnceValue(view.PublicIndex)
	wants := func(o hsm.Summary) bool {
		var ref fsm.VersionRef
		tag, known := parseTag(o.Tag)
		if known && len(o.Public) > 0 {
			ref, known = publics().Match(tag.request, o.Public)
		} else if known {
			ref, known = findSymmetricVersion(view, tag.request, o.Type)
		}
		if known {
			keys = append(keys, listedKey{o.Slot, tag, ref})
		}
		return !known
	}
	objects, err = d.searchObjects(ctx, func(device hsm.Searcher) ([]hsm.Object, error) {
		keys = make([]listedKey, 0, max(0, info.Slots-info.FreeSlots))
		return device.Select(ctx, wants)
	})
	return objects, keys, err
}

// searchObjects is counted.search, with a login if that is needed.
func (d *Device) searchObjects(ctx context.Context, do func(hsm.Searcher) ([]hsm.Object, error)) ([]hsm.Object, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]hsm.Object, error) { return device.(meteredDevice).search(ctx, do) })
}

// findSymmetricVersion returns the version that a request made, if it is a symmetric key of this type.
func findSymmetricVersion(view *fsm.View, request fsm.RequestID, keyType hsm.KeyType) (fsm.VersionRef, bool) {
	version, ok := view.VersionByRequest(request)
	if !ok || !keyType.Symmetric() {
		return fsm.VersionRef{}, false
	}
	key, ok := view.KeyByID(version.Key)
	return version.Ref(), ok && key.Type == keyType
}

// applyScanLocked updates the table from an enumeration that began when changes had the value began. known
// has the versions of listed objects without a tag. With mu held.
func (s *SlotTable) applyScanLocked(view *fsm.View, listed []hsm.Object, keys []listedKey, known map[hsm.Slot]*fsm.Version, began uint64) {
	unlisted := make(map[hsm.Slot]bool, s.keySlots.Len()+len(s.otherSlots))
	for slot := range s.keySlots.All {
		unlisted[slot] = true
	}
	for slot := range s.otherSlots {
		unlisted[slot] = true
	}
	if s.keySlots.Len() == 0 {
		s.unproven = make(map[fsm.VersionRef]hsm.Slot, len(keys))
	}
	// shouldLogError notes that a slot was listed, and reports whether the table knows no more about it.
	isNews := func(slot hsm.Slot) bool {
		delete(unlisted, slot)
		if c := s.contentLocked(slot); c != nil && (c.changeSeq > began || c.state == slotClaimed || c.state == slotLoaded) {
			return false
		}
		if s.emptiedDuringScan[slot] > began {
			return false // it was deleted after it was listed
		}
		s.dropUnprovenAtLocked(slot)
		return true
	}
	for _, k := range keys {
		if isNews(k.slot) {
			s.setLocked(k.slot, s.classifyKeyLocked(SlotContent{Tag: k.tag, ref: k.ref, Object: hsm.Object{Slot: k.slot}}))
		}
	}
	for _, object := range listed {
		if !isNews(object.Slot) {
			continue
		}
		if c := s.classifyLocked(view, object); c.isUntagged() {
			s.setLocked(object.Slot, s.classifyUntaggedLocked(view, c, known[object.Slot]))
		} else {
			s.setLocked(object.Slot, c)
		}
	}
	for slot := range unlisted {
		if c := s.contentLocked(slot); c.changeSeq <= began && c.state != slotClaimed {
			s.removeVanishedLocked(slot, c)
		}
	}
	for _, object := range listed {
		if object.KeySlot != 0 && s.isEmptyLocked(object.KeySlot) {
			s.setLocked(object.KeySlot, SlotContent{state: slotBlocked})
		}
	}
	s.free = s.free[:0]
	for _, run := range slices.Backward(s.reserved.Runs) {
		for slot := min(run[1], hsm.Slot(s.capacity)); slot >= run[0]; slot-- {
			if s.isEmptyLocked(slot) {
				s.free = append(s.free, slot)
			}
		}
	}
}

// removeVanishedLocked removes the entry of an object that the device does not hold any more. With mu held.
func (s *SlotTable) removeVanishedLocked(slot hsm.Slot, c *SlotContent) {
	if r := s.loaded.get(c.ref); c.state == slotLoaded && r != nil && r.Slot == slot {
		s.device.reconciler.recordNotHeld(c.ref)
		if s.invalidateKeyLocked(r) {
			return
		}
	}
	s.dropUnprovenAtLocked(slot)
	s.changeSeq++
	s.unsetLocked(slot)
}

func (s *SlotTable) dropUnprovenAtLocked(slot hsm.Slot) {
	if k := s.keySlots.Get(slot); k != nil && k.state == slotUnproven && s.unproven[k.ref] == slot {
		s.dropUnprovenLocked(k.ref)
	}
}

// dropUnprovenLocked takes a version out of found. With mu held.
func (s *SlotTable) dropUnprovenLocked(ref fsm.VersionRef) {
	if delete(s.unproven, ref); len(s.unproven) == 0 {
		s.unproven = make(map[fsm.VersionRef]hsm.Slot) // a map keeps the memory of its largest size
	}
}

// classifyLocked says what an object is, by its tag and the local state. With mu held.
func (s *SlotTable) classifyLocked(view *fsm.View, object hsm.Object) SlotContent {
	tag, ours := parseTag(object.Tag)
	c := SlotContent{state: slotQuarantined, Tag: tag, Object: object}
	if !ours {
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
	if !publicKeyMayMatch(object, version) {
		return s.classifyDuplicateLocked(view, c)
	}
	return s.classifyKeyLocked(c)
}

// classifyKeyLocked classifies an object that is the key c.ref, as far as is known without a proof. With
// mu held.
func (s *SlotTable) classifyKeyLocked(c SlotContent) SlotContent {
	if _, found := s.unproven[c.ref]; found || s.loaded.get(c.ref) != nil {
		c.state = slotSpare
		return c
	}
	c.state = slotUnproven
	s.unproven[c.ref] = c.Object.Slot
	return c
}

// reclassifyAll classifies objects again that were listed before this state knew their keys: at a
// start the device is listed while the log is still being replayed.
func (s *SlotTable) reclassifyAll(view *fsm.View) {
	s.reclassifyUntagged(view)
	s.reclassifyTagged(view)
}

func (s *SlotTable) reclassifyTagged(view *fsm.View) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, c := range s.otherSlots {
		if c.state != slotOrphan && !(c.state == slotQuarantined && c.provisional) {
			continue
		}
		if _, ok := view.VersionByRequest(c.Tag.request); ok {
			s.setLocked(slot, s.classifyLocked(view, c.Object))
			s.device.reconciler.WakeUp()
		}
	}
}

// classifyOrphanLocked classifies an object that a custodian made and that is no key in this state. The
// state may be old.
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

// publicKeyMayMatch compares the public keys if both are known. If not, it returns true, and only a
// proof can tell.
func publicKeyMayMatch(object hsm.Object, version *fsm.Version) bool {
	if object.Public == nil || len(version.Material.Public) == 0 {
		return true
	}
	public, err := keytype.MarshalPublic(object.Public)
	return err == nil && bytes.Equal(public, version.Material.Public)
}

// Summary counts the slots by what they hold. It returns the zero value while the slots are not open.
func (s *SlotTable) Summary() ObjectSummary {
	awaits := s.device.node.StateMayBeIncomplete()
	s.mu.Lock()
	defer s.mu.Unlock()
	o := ObjectSummary{Slots: s.capacity, Loaded: s.loaded.count(), Unproven: s.keySlots.Len() - s.loaded.count()}
	if !s.valid {
		return ObjectSummary{}
	}
	for slot, c := range s.otherSlots {
		switch c.state {
		case slotSpare:
			o.Unproven++
		case slotOrphan, slotDuplicate:
			o.Orphans++
		case slotQuarantined:
			if c.provisional && awaits {
				o.Undetermined++
				continue
			}
			o.Quarantined = append(o.Quarantined, c.toQuarantinedObject(slot))
		case slotForeignCopy:
			o.ForeignCopies = append(o.ForeignCopies, c.toQuarantinedObject(slot))
		}
	}
	for slot := range s.certifiedKeys {
		if certificate, use := s.certificateLocked(slot); use == slotQuarantined && !awaits {
			o.Quarantined = append(o.Quarantined, certificate)
		} else if use == slotForeignCopy {
			o.ForeignCopies = append(o.ForeignCopies, certificate)
		}
	}
	for _, list := range [][]QuarantinedObject{o.Quarantined, o.ForeignCopies} {
		slices.SortFunc(list, func(a, b QuarantinedObject) int { return int(a.Slot) - int(b.Slot) })
	}
	return o
}

func (c *SlotContent) toQuarantinedObject(slot hsm.Slot) QuarantinedObject {
	return QuarantinedObject{slot, c.Object.Type, text.Printable(c.Object.Label), c.Tag.Incarnation, c.reason}
}

// ObjectSummary counts what is in a device.
type ObjectSummary struct {
	Slots         int // 0: not listed yet
	Loaded        int // proven keys
	Unproven      int // keys that are not proven yet
	Orphans       int // their request made no key, or another object is its key; to be deleted
	Quarantined   []QuarantinedObject
	ForeignCopies []QuarantinedObject // another program's copies of the cluster's keys, and superseded certificates
	Undetermined  int                 // of which this state knows no key; the cluster's state has yet to arrive, and may know one
}

// QuarantinedObject is an object that is left alone until an operator decides.
type QuarantinedObject struct {
	Slot        hsm.Slot
	Type        hsm.KeyType
	Label       string
	Incarnation uint64 // in which it was made; 0: not made by a custodian
	Why         string
}
