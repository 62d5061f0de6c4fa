package device

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// A node writes a tag into every object that it makes. An object without a tag can still hold a key of the cluster:
// some cards overwrite the description of a key, which contains the tag, and the source object of an imported or
// adopted key stays in its device. This file matches such objects to key versions: by the public key, or for a symmetric
// key by a MAC. The version that matches is called the object's original.

// untaggedObject identifies the key in an object that has no tag.
type untaggedObject struct {
	slot      hsm.Slot
	changeSeq uint64 // SlotContent.changeSeq when the object was listed; it differs once the slot has changed
	public    []byte // DER; nil for a symmetric key
	importMAC []byte // of a symmetric key, as in fsm.Imported; nil: not computed yet; empty: the device failed to compute it
}

// filterUntagged returns the objects that have no valid tag.
func filterUntagged(objects []hsm.Object) (list []untaggedObject) {
	for _, o := range objects {
		if _, ours := parseTag(o.Tag); !ours {
			list = append(list, untaggedObject{slot: o.Slot, public: objectPublicKeyDER(o)})
		}
	}
	return list
}

// objectPublicKeyDER returns an object's public key in DER, or nil if it has none that can be encoded.
func objectPublicKeyDER(o hsm.Object) []byte {
	der, err := MarshalPublicKey(o.Public)
	if err != nil {
		return nil
	}
	return der
}

// matchVersions returns the original of each object that has one, by slot. If several versions have the same key, a live
// one is chosen.
func matchVersions(view *fsm.View, objects []untaggedObject) map[hsm.Slot]*fsm.Version {
	return matchVersionsAmong(view.AllVersions(fsm.VersionRef{}), objects)
}

// matchVersionsAmong is originals for some versions.
func matchVersionsAmong(versions iter.Seq[*fsm.Version], objects []untaggedObject) map[hsm.Slot]*fsm.Version {
	slots := make(map[string][]hsm.Slot)
	for _, o := range objects {
		if id := string(o.public) + string(o.importMAC); id != "" {
			slots[id] = append(slots[id], o.slot)
		}
	}
	found := make(map[hsm.Slot]*fsm.Version)
	if len(slots) == 0 {
		return found
	}
	for version := range versions {
		id := string(version.Material.Public)
		if version.Imported != nil {
			id += string(version.Imported.Mark)
		}
		for _, slot := range slots[id] {
			if old := found[slot]; old == nil || !old.State.Live() {
				found[slot] = version
			}
		}
	}
	return found
}

// classifyUntaggedLocked decides what an object without a tag is, given its original or nil:
//   - this node's own object, if the cluster made the key and the slot is one that this node reserved;
//   - otherwise another program's copy, if the original is live. An imported key is always a copy, even in a
//     reserved slot, because its owner may have put it there;
//   - otherwise an object that is kept aside.
//
// The caller holds mu.
func (s *SlotTable) classifyUntaggedLocked(view *fsm.View, c SlotContent, original *fsm.Version) SlotContent {
	c.state, c.reason = slotQuarantined, reasonForeign
	if original == nil {
		return c
	}
	c.ref = original.Ref()
	switch {
	case original.Imported == nil && s.reserved.contains(c.Object.Slot):
		return s.classifyKeyLocked(c)
	case original.State.Live():
		c.state, c.reason = slotForeignCopy, "it is "+versionName(view, original)
	default:
		c.reason = reasonDestroyed(view, original)
	}
	return c
}

func reasonDestroyed(view *fsm.View, version *fsm.Version) string {
	return "it is " + versionName(view, version) + ", which was destroyed"
}

// versionName returns NAME@VERSION, with the key's ID instead of the name if the state no longer has the key.
func versionName(view *fsm.View, version *fsm.Version) string {
	if key, ok := view.KeyByID(version.Key); ok {
		return fmt.Sprintf("%s@%d", key.Name, version.N)
	}
	return fmt.Sprintf("%v@%d", version.Key, version.N)
}

// isUntagged reports whether the slot has an object without a tag that is kept aside or is another program's copy.
func (c *SlotContent) isUntagged() bool {
	return (c.state == slotQuarantined || c.state == slotForeignCopy) && c.Tag == ObjectTag{}
}

// untaggedObjects returns the objects for which isUntagged is true. It leaves out slots that an operation has taken, and
// objects that were recognised as this node's own.
func (s *SlotTable) untaggedObjects() (list []untaggedObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, c := range s.otherSlots {
		if c.isUntagged() {
			list = append(list, untaggedObject{slot, c.changeSeq, objectPublicKeyDER(c.Object), c.importMAC})
		}
	}
	return list
}

// reclassifyUntagged classifies the objects without a tag by a newer state, in which their keys may have been added or
// destroyed. It skips slots that change in the meantime.
func (s *SlotTable) reclassifyUntagged(view *fsm.View) {
	list := s.untaggedObjects()
	known := matchVersions(view, list)
	if len(known) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range list {
		if c := s.otherSlots[o.slot]; known[o.slot] != nil && c != nil && c.changeSeq == o.changeSeq {
			s.reclassifySlotLocked(view, o.slot, *c, known[o.slot])
		}
	}
}

// reclassifySlotLocked stores the result of classifyUntaggedLocked and wakes the reconciler, if the result is new. The caller holds mu.
func (s *SlotTable) reclassifySlotLocked(view *fsm.View, slot hsm.Slot, c SlotContent, original *fsm.Version) {
	if next := s.classifyUntaggedLocked(view, c, original); next.state != c.state || next.reason != c.reason {
		s.setLocked(slot, next)
		s.device.reconciler.WakeUp()
	}
}

// identifySymmetricKeys finds the originals of symmetric objects without a tag. Each object is examined once. That costs one MAC, and
// in a slot that this node reserved up to one more for each symmetric version. An object with which the device cannot compute
// a MAC has no original. later is true if the call must be repeated: the node lacks the cluster's state, the device is
// gone or refuses the login, or ctx has ended.
func (s *SlotTable) identifySymmetricKeys(ctx context.Context) (later bool) {
	for _, o := range s.untaggedObjects() {
		if o.public != nil || o.importMAC != nil {
			continue
		}
		s.mu.Lock()
		c, own := s.otherSlots[o.slot], s.reserved.contains(o.slot)
		var keyType hsm.KeyType
		if c != nil && c.changeSeq == o.changeSeq {
			keyType = c.Object.Type
		}
		s.mu.Unlock()
		if !keyType.Symmetric() {
			continue
		}
		if s.device.node.StateMayBeIncomplete() {
			return true
		}
		view := s.device.node.View()
		importMAC, original, err := s.device.matchSymmetricKey(ctx, view, o.slot, keyType, own)
		if ctx.Err() != nil || errors.Is(err, hsm.ErrGone) || err != nil && IsPINError(err) {
			return true
		}
		if err != nil {
			importMAC, original = []byte{}, nil
		}
		s.mu.Lock()
		if c := s.otherSlots[o.slot]; c != nil && c.changeSeq == o.changeSeq {
			c.importMAC = importMAC
			s.reclassifySlotLocked(view, o.slot, *c, original)
		}
		s.mu.Unlock()
	}
	return false
}

// matchSymmetricKey returns the import MAC of the symmetric key in a slot, and its original or nil. The import MAC identifies imported
// versions only. With thorough, the versions that the cluster made are compared too, at the cost of one MAC each.
func (d *Device) matchSymmetricKey(ctx context.Context, view *fsm.View, slot hsm.Slot, keyType hsm.KeyType,
	thorough bool) (importMAC []byte, original *fsm.Version, err error) {
	if importMAC, err = d.ComputeCheckValue(ctx, slot, keyType, fsm.ImportCheckMessage()); err != nil {
		return nil, nil, err
	}
	if original = matchVersions(view, []untaggedObject{{slot: slot, importMAC: importMAC}})[slot]; original != nil || !thorough {
		return importMAC, original, nil
	}
	for version := range view.AllVersions(fsm.VersionRef{}) {
		if len(version.Material.Check) == 0 {
			continue
		}
		check, err := d.ComputeCheckValue(ctx, slot, keyType, fsm.KeyCheckMessage(version.Request))
		if err != nil {
			return nil, nil, err
		}
		if bytes.Equal(check, version.Material.Check) {
			return importMAC, version, nil
		}
	}
	return importMAC, nil, nil
}

// matchListedObjects is originals for objects that were listed directly from the device, so it works while the table of slots
// is closed. A symmetric object with which the device cannot compute a MAC has no original.
func (d *Device) matchListedObjects(ctx context.Context, view *fsm.View, objects []hsm.Object) map[hsm.Slot]*fsm.Version {
	known := matchVersions(view, filterUntagged(objects))
	for _, o := range objects {
		if _, ours := parseTag(o.Tag); ours || !o.Type.Symmetric() {
			continue
		}
		if _, original, err := d.matchSymmetricKey(ctx, view, o.Slot, o.Type, true); err == nil && original != nil {
			known[o.Slot] = original
		}
	}
	return known
}

// slotsForRequests returns the slots whose keys were made by one of these requests, with the request of each. It reads the table of
// slots and not the tags, so it also finds objects whose tags were overwritten. untagged says that one had none when it was listed.
func (s *SlotTable) slotsForRequests(view *fsm.View, named map[fsm.RequestID]bool) (slots map[hsm.Slot]fsm.RequestID, untagged bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slots = make(map[hsm.Slot]fsm.RequestID)
	for request := range named {
		version, ok := view.VersionByRequest(request)
		if !ok {
			continue
		}
		if r := s.loaded.get(version.Ref()); r != nil {
			slots[r.Slot] = request
		}
		if slot, ok := s.unproven[version.Ref()]; ok {
			slots[slot] = request
		}
	}
	for slot, c := range s.otherSlots {
		if version, ok := view.Version(c.ref.Key, c.ref.N); c.state == slotSpare && ok && named[version.Request] {
			slots[slot] = version.Request
		}
	}
	for slot := range slots {
		untagged = untagged || s.contentLocked(slot).Tag == ObjectTag{}
	}
	return slots, untagged
}

// FinishAdoption is called when the key of an object that was kept aside has become a key of the cluster. Another program's
// object stays and counts as a copy, because that program finds it by its label and ID. An object that a node made is
// deleted.
func (d *Device) FinishAdoption(ctx context.Context, object hsm.Object, version *fsm.Version) error {
	if _, ours := parseTag(object.Tag); ours {
		return d.DeleteQuarantined(ctx, object.Slot)
	}
	c, err := d.slots.claimQuarantined(object.Slot, false)
	if err != nil {
		return err
	}
	c.state, c.ref, c.reason = slotForeignCopy, version.Ref(), "it is "+versionName(d.node.View(), version)
	if version.Imported != nil {
		c.importMAC = version.Imported.Mark
	}
	d.slots.releaseWithContent(object.Slot, c)
	d.reconciler.WakeUp() // to report that the object is no longer an only copy
	return nil
}

// ForeignCopyAt returns the original of the object in a slot, if that object is another program's copy of a key.
func (s *SlotTable) ForeignCopyAt(slot hsm.Slot) (fsm.VersionRef, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.otherSlots[slot]; c != nil && c.state == slotForeignCopy {
		return c.ref, true
	}
	return fsm.VersionRef{}, false
}
