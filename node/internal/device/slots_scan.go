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

// Open lists the objects in the device and finds out what each one is. It deletes nothing. It
// does not touch the entries of slots that an operation has taken or changed meanwhile.
func (s *Slots) Open(ctx context.Context) error {
	if s.areClean() {
		return s.device.Usable()
	}
	if err := s.opening.Take(ctx); err != nil {
		return err
	}
	defer s.opening.Give()
	closings := s.closings.Load()                             // before the health is read: an erasure changes that first
	if err := s.device.Usable(); err != nil || s.areClean() { // another call has listed them
		return err
	}
	health := s.device.health.Load()
	s.mu.Lock()
	began := s.changes
	s.emptied = make(map[hsm.Slot]uint64)
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.emptied = nil
	}()
	runs, damage, err := readRuns(s.device.node.Files(), health.Info.Serial)
	if err != nil {
		return err
	}
	listed, keys, err := s.device.survey(ctx)
	if err != nil {
		return fmt.Errorf("node: list the device's keys: %w", err)
	}
	view := s.device.node.View()
	known := originals(view, untaggedIn(listed))
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closings.Load() != closings {
		return errors.New("node: the device was changed while its keys were listed")
	}
	s.foundDamaged(damage)
	if !s.isOpen {
		s.isOpen, s.runs, s.count = true, runs, health.Info.Slots
	}
	s.enter(view, listed, keys, known, began)
	s.recordCertificatesLocked(listed)
	s.wake()
	s.device.reconciler.WakeUp()
	return nil
}

func (s *Slots) isListed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isOpen
}

// areClean tells whether the table is open and knows what every slot holds.
func (s *Slots) areClean() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isOpen && s.doubts == 0
}

// listedKey is an object that is the key of a version, as far as is known without a proof.
type listedKey struct {
	slot hsm.Slot
	tag  ObjectTag
	ref  fsm.VersionRef
}

// survey lists the device. Objects of a [hsm.Searcher] whose summaries show whose keys they are come
// as keys, and not as objects.
func (d *Device) survey(ctx context.Context) (objects []hsm.Object, keys []listedKey, err error) {
	view, info := d.node.View(), d.health.Load().Info
	publics := sync.OnceValue(view.PublicIndex)
	wants := func(o hsm.Summary) bool {
		var ref fsm.VersionRef
		tag, known := parseTag(o.Tag)
		if known && len(o.Public) > 0 {
			ref, known = publics().Match(tag.request, o.Public)
		} else if known {
			ref, known = symmetricVersion(view, tag.request, o.Type)
		}
		if known {
			keys = append(keys, listedKey{o.Slot, tag, ref})
		}
		return !known
	}
	objects, err = d.search(ctx, func(device hsm.Searcher) ([]hsm.Object, error) {
		keys = make([]listedKey, 0, max(0, info.Slots-info.FreeSlots))
		return device.Select(ctx, wants)
	})
	return objects, keys, err
}

// search is counted.search, with a login if that is needed.
func (d *Device) search(ctx context.Context, do func(hsm.Searcher) ([]hsm.Object, error)) ([]hsm.Object, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]hsm.Object, error) { return device.(counted).search(ctx, do) })
}

// symmetricVersion returns the version that a request made, if it is a symmetric key of this type.
func symmetricVersion(view *fsm.View, request fsm.RequestID, keyType hsm.KeyType) (fsm.VersionRef, bool) {
	version, ok := view.VersionByRequest(request)
	if !ok || !keyType.Symmetric() {
		return fsm.VersionRef{}, false
	}
	key, ok := view.KeyByID(version.Key)
	return version.Ref(), ok && key.Type == keyType
}

// enter updates the table from an enumeration that began when changes had the value began. known
// has the versions of listed objects without a tag. With mu held.
func (s *Slots) enter(view *fsm.View, listed []hsm.Object, keys []listedKey, known map[hsm.Slot]*fsm.Version, began uint64) {
	unlisted := make(map[hsm.Slot]bool, s.keys.Len()+len(s.content))
	for slot := range s.keys.All {
		unlisted[slot] = true
	}
	for slot := range s.content {
		unlisted[slot] = true
	}
	if s.keys.Len() == 0 {
		s.found = make(map[fsm.VersionRef]hsm.Slot, len(keys))
	}
	// isNews notes that a slot was listed, and reports whether the table knows no more about it.
	isNews := func(slot hsm.Slot) bool {
		delete(unlisted, slot)
		if c := s.at(slot); c != nil && (c.since > began || c.use == slotTaken || c.use == slotResident) {
			return false
		}
		if s.emptied[slot] > began {
			return false // it was deleted after it was listed
		}
		s.forgetFound(slot)
		return true
	}
	for _, k := range keys {
		if isNews(k.slot) {
			s.set(k.slot, s.classifyOwn(SlotContent{Tag: k.tag, ref: k.ref, Object: hsm.Object{Slot: k.slot}}))
		}
	}
	for _, object := range listed {
		if !isNews(object.Slot) {
			continue
		}
		if c := s.classify(view, object); c.isUntagged() {
			s.set(object.Slot, s.classifyUntagged(view, c, known[object.Slot]))
		} else {
			s.set(object.Slot, c)
		}
	}
	for slot := range unlisted {
		if c := s.at(slot); c.since <= began && c.use != slotTaken {
			s.vanished(slot, c)
		}
	}
	for _, object := range listed {
		if object.KeySlot != 0 && s.isEmpty(object.KeySlot) {
			s.set(object.KeySlot, SlotContent{use: slotBlocked})
		}
	}
	s.free = s.free[:0]
	for _, run := range slices.Backward(s.runs.Runs) {
		for slot := min(run[1], hsm.Slot(s.count)); slot >= run[0]; slot-- {
			if s.isEmpty(slot) {
				s.free = append(s.free, slot)
			}
		}
	}
}

// vanished removes the entry of an object that the device does not hold any more. With mu held.
func (s *Slots) vanished(slot hsm.Slot, c *SlotContent) {
	if r := s.held.get(c.ref); c.use == slotResident && r != nil && r.Slot == slot {
		s.device.reconciler.gone(c.ref)
		if s.retire(r) {
			return
		}
	}
	s.forgetFound(slot)
	s.changes++
	s.unset(slot)
}

func (s *Slots) forgetFound(slot hsm.Slot) {
	if k := s.keys.Get(slot); k != nil && k.use == slotFound && s.found[k.ref] == slot {
		s.unfind(k.ref)
	}
}

// unfind takes a version out of found. With mu held.
func (s *Slots) unfind(ref fsm.VersionRef) {
	if delete(s.found, ref); len(s.found) == 0 {
		s.found = make(map[fsm.VersionRef]hsm.Slot) // a map keeps the memory of its largest size
	}
}

// classify says what an object is, by its tag and the local state. With mu held.
func (s *Slots) classify(view *fsm.View, object hsm.Object) SlotContent {
	tag, ours := parseTag(object.Tag)
	c := SlotContent{use: slotAside, Tag: tag, Object: object}
	if !ours {
		c.why = whyForeign
		return c
	}
	version, ok := view.VersionByRequest(tag.request)
	if !ok {
		return s.classifyOrphan(view, c)
	}
	c.ref = version.Ref()
	if key, ok := view.KeyByID(version.Key); !ok || key.Type != object.Type {
		c.why = "its request made a key of another type"
		return c
	}
	if !samePublic(object, version) {
		return s.loser(view, c)
	}
	return s.classifyOwn(c)
}

// classifyOwn classifies an object that is the key c.ref, as far as is known without a proof. With
// mu held.
func (s *Slots) classifyOwn(c SlotContent) SlotContent {
	if _, found := s.found[c.ref]; found || s.held.get(c.ref) != nil {
		c.use = slotSpare
		return c
	}
	c.use = slotFound
	s.found[c.ref] = c.Object.Slot
	return c
}

// recognise classifies objects again that were listed before this state knew their keys: at a
// start the device is listed while the log is still being replayed.
func (s *Slots) recognise(view *fsm.View) {
	s.recogniseUntagged(view)
	s.recogniseTagged(view)
}

func (s *Slots) recogniseTagged(view *fsm.View) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, c := range s.content {
		if c.use != slotOrphan && !(c.use == slotAside && c.early) {
			continue
		}
		if _, ok := view.VersionByRequest(c.Tag.request); ok {
			s.set(slot, s.classify(view, c.Object))
			s.device.reconciler.WakeUp()
		}
	}
}

// classifyOrphan classifies an object that a custodian made and that is no key in this state. The
// state may be old.
func (s *Slots) classifyOrphan(view *fsm.View, c SlotContent) SlotContent {
	cluster, ok := view.Cluster()
	c.early = true
	switch {
	case !s.runs.holds(c.Object.Slot):
		c.why = "this node did not reserve its slot"
	case !ok || c.Tag.Incarnation != cluster.Incarnation:
		c.why = fmt.Sprintf("it was made in incarnation %d of the cluster", c.Tag.Incarnation)
	default:
		c.use = slotOrphan
	}
	return c
}

// samePublic compares the public keys if both are known. If not, it returns true, and only a
// proof can tell.
func samePublic(object hsm.Object, version *fsm.Version) bool {
	if object.Public == nil || len(version.Material.Public) == 0 {
		return true
	}
	public, err := keytype.MarshalPublic(object.Public)
	return err == nil && bytes.Equal(public, version.Material.Public)
}

// Objects counts the slots by what they hold. It returns the zero value while the slots are not open.
func (s *Slots) Objects() Objects {
	awaits := s.device.node.StateMayBeIncomplete()
	s.mu.Lock()
	defer s.mu.Unlock()
	o := Objects{Slots: s.count, Resident: s.held.count(), Found: s.keys.Len() - s.held.count()}
	if !s.isOpen {
		return Objects{}
	}
	for slot, c := range s.content {
		switch c.use {
		case slotSpare:
			o.Found++
		case slotOrphan, slotDuplicate:
			o.Orphans++
		case slotAside:
			if c.early && awaits {
				o.Unknown++
				continue
			}
			o.Aside = append(o.Aside, c.describe(slot))
		case slotCopy:
			o.Copies = append(o.Copies, c.describe(slot))
		}
	}
	for slot := range s.certified {
		if certificate, use := s.certificateLocked(slot); use == slotAside && !awaits {
			o.Aside = append(o.Aside, certificate)
		} else if use == slotCopy {
			o.Copies = append(o.Copies, certificate)
		}
	}
	for _, list := range [][]AsideObject{o.Aside, o.Copies} {
		slices.SortFunc(list, func(a, b AsideObject) int { return int(a.Slot) - int(b.Slot) })
	}
	return o
}

func (c *SlotContent) describe(slot hsm.Slot) AsideObject {
	return AsideObject{slot, c.Object.Type, text.Printable(c.Object.Label), c.Tag.Incarnation, c.why}
}

// Objects counts what is in a device.
type Objects struct {
	Slots    int // 0: not listed yet
	Resident int // proven keys
	Found    int // keys that are not proven yet
	Orphans  int // their request made no key, or another object is its key; to be deleted
	Aside    []AsideObject
	Copies   []AsideObject // another program's copies of the cluster's keys, and superseded certificates
	Unknown  int           // of which this state knows no key; the cluster's state has yet to arrive, and may know one
}

// AsideObject is an object that is left alone until an operator decides.
type AsideObject struct {
	Slot        hsm.Slot
	Type        hsm.KeyType
	Label       string
	Incarnation uint64 // in which it was made; 0: not made by a custodian
	Why         string
}
