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

// A node writes a tag ([ObjectTag]) into every object that it creates in its device. An object
// without a tag can nevertheless hold one of the cluster's keys, for example because:
//
//   - Some cards overwrite the description of a key, which contains the tag.
//   - The cluster can adopt a key that another program created in the device, that is, import it as
//     one of its own keys. That program's object stays in the device.
//
// This file matches untagged objects to key versions. A key pair is identified by its public key. A
// symmetric key has none, so the device has to compute a MAC with it, which is compared with a MAC
// that the version records. There are two such MACs:
//
//   - The import MAC (Imported.Mark) exists only for imported keys. Its message is the same for all.
//   - The check value (Material.Check) exists for every symmetric version. Its message is specific to
//     the version. It is unrelated to the DKEK's check value.
//
// [Device.ComputeCheckValue] computes either of them, depending on the message that it is passed.
//
// A match does not show who owns the object. For that, the node relies on its reserved slots, which it
// set aside for its own objects while they were empty ([slotReservation]).
//
// The result is recorded in the [SlotTable], the node's record of what each slot of the device holds. Its
// otherSlots map has the entries of quarantined objects, which the cluster leaves untouched, and of other
// programs' copies. The reconciler is the background worker that loads missing keys and deletes unwanted objects.

// An untaggedObject holds what is needed to identify the key in an object that has no tag.
type untaggedObject struct {
	slot hsm.Slot

	// changeSeq is the slot's SlotContent.changeSeq at the time when this value was read from the
	// slot table. A different value in the table means that the slot has changed since.
	changeSeq uint64

	// public is the DER encoding of the public key, or nil if the object has none.
	public []byte

	// importMAC is a symmetric key's MAC of [fsm.ImportCheckMessage]. It is nil if it has not been
	// computed yet, and empty but not nil if the device failed to compute it.
	importMAC []byte
}

// filterUntagged returns the objects that have no valid tag.
func filterUntagged(objects []hsm.Object) (untagged []untaggedObject) {
	for _, object := range objects {
		if _, tagged := parseTag(object.Tag); !tagged {
			untagged = append(untagged, untaggedObject{slot: object.Slot, public: objectPublicKeyDER(object)})
		}
	}
	return untagged
}

// objectPublicKeyDER returns the DER encoding of an object's public key, or nil if the object has no
// public key that can be encoded.
func objectPublicKeyDER(object hsm.Object) []byte {
	der, err := MarshalPublicKey(object.Public)
	if err != nil {
		return nil
	}
	return der
}

// matchVersions returns, by slot, the version that has the same key as each object. Objects without a
// match are omitted. If several versions match, a live one is preferred to a destroyed one.
func matchVersions(view *fsm.View, objects []untaggedObject) map[hsm.Slot]*fsm.Version {
	return matchVersionsAmong(view.AllVersions(fsm.VersionRef{}), objects)
}

// matchVersionsAmong is like matchVersions, but considers only the given versions.
func matchVersionsAmong(versions iter.Seq[*fsm.Version], objects []untaggedObject) map[hsm.Slot]*fsm.Version {
	// No key has both a public key and an import MAC, so the concatenation is whichever one it has.
	slotsByID := make(map[string][]hsm.Slot)
	for _, object := range objects {
		if id := string(object.public) + string(object.importMAC); id != "" {
			slotsByID[id] = append(slotsByID[id], object.slot)
		}
	}
	matches := make(map[hsm.Slot]*fsm.Version)
	if len(slotsByID) == 0 {
		return matches
	}

	for version := range versions {
		id := string(version.Material.Public)
		if version.Imported != nil {
			id += string(version.Imported.Mark) // the import MAC
		}
		for _, slot := range slotsByID[id] {
			if previous := matches[slot]; previous == nil || !previous.State.Live() {
				matches[slot] = version
			}
		}
	}
	return matches
}

// classifyUntaggedLocked classifies an untagged object, given its matching version or nil, and
// returns the updated content of its slot. The caller must hold s.mu.
//
// An object without a match is quarantined. A matching object is classified as follows:
//
//   - It is this node's own if the cluster generated the key and the node has reserved the slot. An
//     imported key does not qualify even in a reserved slot, because its owner may have put it there.
//   - Otherwise it is another program's copy (slotForeignCopy) if the version is live.
//   - If the version is destroyed, that other program's copy is quarantined.
func (s *SlotTable) classifyUntaggedLocked(view *fsm.View, c SlotContent, match *fsm.Version) SlotContent {
	c.state, c.reason = slotQuarantined, reasonForeign
	if match == nil {
		return c
	}
	c.ref = match.Ref()
	switch {
	case match.Imported == nil && s.reserved.contains(c.Object.Slot):
		return s.classifyKeyLocked(c) // as if the object still had its tag
	case match.State.Live():
		c.state, c.reason = slotForeignCopy, "it is "+versionName(view, match)
	default:
		c.reason = reasonDestroyed(view, match)
	}
	return c
}

// reasonDestroyed returns the reason shown for a quarantined object that matches a destroyed version.
func reasonDestroyed(view *fsm.View, version *fsm.Version) string {
	return "it is " + versionName(view, version) + ", which was destroyed"
}

// versionName formats a version as NAME@NUMBER. If view does not contain the key, the key's ID takes
// the place of the name.
func versionName(view *fsm.View, version *fsm.Version) string {
	if key, ok := view.KeyByID(version.Key); ok {
		return fmt.Sprintf("%s@%d", key.Name, version.N)
	}
	return fmt.Sprintf("%v@%d", version.Key, version.N)
}

// isUntagged reports whether the slot holds an untagged object that is quarantined or is another
// program's copy. It is false for an untagged object that was recognised as this node's own.
func (c *SlotContent) isUntagged() bool {
	return (c.state == slotQuarantined || c.state == slotForeignCopy) && c.Tag == ObjectTag{}
}

// untaggedObjects returns the objects in the table for which [SlotContent.isUntagged] is true.
func (s *SlotTable) untaggedObjects() (objects []untaggedObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, c := range s.otherSlots {
		if c.isUntagged() {
			objects = append(objects, untaggedObject{slot, c.changeSeq, objectPublicKeyDER(c.Object), c.importMAC})
		}
	}
	return objects
}

// reclassifyUntagged classifies the untagged objects again, because their keys may have been added or
// destroyed in view.
func (s *SlotTable) reclassifyUntagged(view *fsm.View) {
	// Matching visits every version, so it runs without the lock.
	objects := s.untaggedObjects()
	matches := matchVersions(view, objects)
	if len(matches) == 0 {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, object := range objects {
		match := matches[object.slot]
		if c := s.contentIfUnchangedLocked(object); c != nil && match != nil {
			s.reclassifySlotLocked(view, object.slot, *c, match)
		}
	}
}

// contentIfUnchangedLocked returns the table's entry for an object, or nil if the object's slot has
// changed since the object was read from the table. The caller must hold s.mu.
func (s *SlotTable) contentIfUnchangedLocked(object untaggedObject) *SlotContent {
	if c := s.otherSlots[object.slot]; c != nil && c.changeSeq == object.changeSeq {
		return c
	}
	return nil
}

// reclassifySlotLocked classifies one untagged object again. If the result differs from c, it updates
// the table and wakes the reconciler. The caller must hold s.mu.
func (s *SlotTable) reclassifySlotLocked(view *fsm.View, slot hsm.Slot, c SlotContent, match *fsm.Version) {
	next := s.classifyUntaggedLocked(view, c, match)
	if next.state != c.state || next.reason != c.reason {
		s.setLocked(slot, next)
		s.device.reconciler.WakeUp()
	}
}

// identifySymmetricKeys matches and classifies the untagged symmetric keys that have not been
// examined yet. A key with which the device refuses to compute a MAC matches nothing.
//
// Every such key is compared with the imported versions, which takes one operation in the device. A key
// in a slot that this node has reserved may be the node's own, so it is also compared with the generated
// versions. That takes up to one more operation for each symmetric version.
//
// It returns true if it could not finish and must be called again: the node is still catching up
// with the log, the device is unavailable or rejects the login, or ctx is done.
func (s *SlotTable) identifySymmetricKeys(ctx context.Context) (retry bool) {
	for _, object := range s.untaggedObjects() {
		isKeyPair := object.public != nil
		alreadyExamined := object.importMAC != nil
		if isKeyPair || alreadyExamined {
			continue
		}

		s.mu.Lock()
		isReserved := s.reserved.contains(object.slot)
		var keyType hsm.KeyType // stays empty if the slot has changed
		if c := s.contentIfUnchangedLocked(object); c != nil {
			keyType = c.Object.Type
		}
		s.mu.Unlock()
		if !keyType.Symmetric() {
			continue
		}

		// The object is not examined again until the next scan, so the state must be complete.
		if s.device.node.StateMayBeIncomplete() {
			return true
		}
		view := s.device.node.View()
		importMAC, match, err := s.device.matchSymmetricKey(ctx, view, object.slot, keyType, isReserved)
		if ctx.Err() != nil || errors.Is(err, hsm.ErrGone) || IsPINError(err) {
			return true
		}
		if err != nil {
			importMAC, match = []byte{}, nil // a non-nil MAC marks the object as examined
		}

		s.mu.Lock()
		if c := s.contentIfUnchangedLocked(object); c != nil {
			c.importMAC = importMAC
			s.reclassifySlotLocked(view, object.slot, *c, match)
		}
		s.mu.Unlock()
	}
	return false
}

// matchSymmetricKey returns the import MAC of the symmetric key in a slot, and the matching version
// or nil.
//
// It first compares the import MAC with those of the imported versions, which takes a single operation
// in the device. A version that the cluster generated has no import MAC. If includeGenerated is set and
// nothing has matched, matchSymmetricKey therefore tries the check value of each symmetric version in
// turn, with one operation for each.
func (d *Device) matchSymmetricKey(
	ctx context.Context, view *fsm.View, slot hsm.Slot, keyType hsm.KeyType, includeGenerated bool,
) (importMAC []byte, match *fsm.Version, err error) {
	if importMAC, err = d.ComputeCheckValue(ctx, slot, keyType, fsm.ImportCheckMessage()); err != nil {
		return nil, nil, err
	}
	matches := matchVersions(view, []untaggedObject{{slot: slot, importMAC: importMAC}})
	match = matches[slot]
	if match != nil || !includeGenerated {
		return importMAC, match, nil
	}

	for version := range view.AllVersions(fsm.VersionRef{}) {
		if len(version.Material.Check) == 0 {
			continue // not a symmetric key
		}
		mac, err := d.ComputeCheckValue(ctx, slot, keyType, fsm.KeyCheckMessage(version.Request))
		if err != nil {
			return nil, nil, err
		}
		if bytes.Equal(mac, version.Material.Check) {
			return importMAC, version, nil
		}
	}
	return importMAC, nil, nil
}

// matchListedObjects is like matchVersions for the untagged objects in a listing of the device, so it
// works without a valid slot table. It compares symmetric keys with all versions. A key with which
// the device cannot compute a MAC matches nothing.
func (d *Device) matchListedObjects(
	ctx context.Context, view *fsm.View, objects []hsm.Object,
) map[hsm.Slot]*fsm.Version {
	matches := matchVersions(view, filterUntagged(objects))
	for _, object := range objects {
		if _, tagged := parseTag(object.Tag); tagged || !object.Type.Symmetric() {
			continue
		}
		const includeGenerated = true
		_, match, err := d.matchSymmetricKey(ctx, view, object.Slot, object.Type, includeGenerated)
		if err == nil && match != nil {
			matches[object.Slot] = match
		}
	}
	return matches
}

// slotsForRequests finds the node's own copies, proven or not, of the versions that the given requests
// created, and returns the request for each of their slots. It relies on the table and not on tags, so
// it also finds objects whose tag was overwritten. anyUntagged reports whether the table has no tag for
// one of the slots.
func (s *SlotTable) slotsForRequests(
	view *fsm.View, requests map[fsm.RequestID]bool,
) (requestBySlot map[hsm.Slot]fsm.RequestID, anyUntagged bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	requestBySlot = make(map[hsm.Slot]fsm.RequestID)
	for request := range requests {
		version, ok := view.VersionByRequest(request)
		if !ok {
			continue
		}
		if key := s.loaded.get(version.Ref()); key != nil {
			requestBySlot[key.Slot] = request
		}
		if slot, ok := s.unproven[version.Ref()]; ok {
			requestBySlot[slot] = request
		}
	}
	// Add the spares, which are second copies of a version.
	for slot, c := range s.otherSlots {
		if c.state != slotSpare {
			continue
		}
		if version, ok := view.Version(c.ref.Key, c.ref.N); ok && requests[version.Request] {
			requestBySlot[slot] = version.Request
		}
	}

	for slot := range requestBySlot {
		if s.contentLocked(slot).Tag == (ObjectTag{}) {
			return requestBySlot, true
		}
	}
	return requestBySlot, false
}

// FinishAdoption ends the quarantine of an object whose key the cluster has adopted as version.
//
// If the object has a tag, a node created it. It is deleted, because the adoption has made a new copy of
// the key. An untagged object stays, since another program may still look it up by its label or ID. It
// counts as that program's copy of the version from now on.
func (d *Device) FinishAdoption(ctx context.Context, object hsm.Object, version *fsm.Version) error {
	if _, tagged := parseTag(object.Tag); tagged {
		return d.DeleteQuarantined(ctx, object.Slot)
	}

	// The claim grants exclusive ownership of the slot until releaseWithContent.
	c, err := d.slots.claimQuarantined(object.Slot, false /* allowForeignCopy */)
	if err != nil {
		return err
	}
	c.state = slotForeignCopy
	c.ref = version.Ref()
	c.reason = "it is " + versionName(d.node.View(), version)
	if version.Imported != nil {
		c.importMAC = version.Imported.Mark
	}
	d.slots.releaseWithContent(object.Slot, c)
	d.reconciler.WakeUp() // to report to the cluster that the object is no longer the key's only copy
	return nil
}

// ForeignCopyAt reports whether a slot holds another program's copy of a key version, and of which.
func (s *SlotTable) ForeignCopyAt(slot hsm.Slot) (fsm.VersionRef, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.otherSlots[slot]; c != nil && c.state == slotForeignCopy {
		return c.ref, true
	}
	return fsm.VersionRef{}, false
}
