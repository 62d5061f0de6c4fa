package device

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// An object without a tag may still be a key of the cluster. A card may replace the description of
// a key that a node made, and the tag with it. And the owner's object of a key that was imported or
// adopted stays in its device. Such an object is recognised by its public key, or, as an AES key
// has none, by CMACs.

// untagged is an object without a tag, and what it is recognised by.
type untagged struct {
	slot      hsm.Slot
	since     uint64 // of its SlotContent
	public    []byte // DER; nil for an AES key
	importMAC []byte // of an AES key: the CMAC that fsm.Imported has; nil if not asked for yet
}

func untaggedIn(objects []hsm.Object) (list []untagged) {
	for _, o := range objects {
		if _, ours := parseTag(o.Tag); !ours {
			list = append(list, untagged{slot: o.Slot, public: publicOf(o)})
		}
	}
	return list
}

func publicOf(o hsm.Object) []byte {
	der, err := MarshalPublic(o.Public)
	if err != nil {
		return nil
	}
	return der
}

// originals finds the versions whose keys these objects are. Of two versions with one key, it
// prefers a live one.
func originals(view *fsm.View, objects []untagged) map[hsm.Slot]*fsm.Version {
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
	for version := range view.AllVersions(fsm.VersionRef{}) {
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

// classifyUntagged classifies an object without a tag. original is the version whose key it is, or
// nil. Only in the slots that this node reserved can it be a key that this node made or loaded.
// There, an imported key may still be its owner's. With mu held.
func (s *Slots) classifyUntagged(view *fsm.View, c SlotContent, original *fsm.Version) SlotContent {
	c.use, c.why = slotAside, whyForeign
	if original == nil {
		return c
	}
	c.ref = original.Ref()
	switch {
	case original.Imported == nil && s.runs.holds(c.Object.Slot):
		return s.classifyOwn(c)
	case original.State.Live():
		c.use, c.why = slotCopy, "it is "+nameOf(view, original)
	default:
		c.why = whyDestroyed(view, original)
	}
	return c
}

func whyDestroyed(view *fsm.View, version *fsm.Version) string {
	return "it is " + nameOf(view, version) + ", which was destroyed"
}

func nameOf(view *fsm.View, version *fsm.Version) string {
	if key, ok := view.KeyByID(version.Key); ok {
		return fmt.Sprintf("%s@%d", key.Name, version.N)
	}
	return fmt.Sprintf("%v@%d", version.Key, version.N)
}

// isUntagged reports whether an operator may decide about an object, or could have, that carries
// no tag.
func (c *SlotContent) isUntagged() bool {
	return (c.use == slotAside || c.use == slotCopy) && c.Tag == ObjectTag{}
}

// untagged returns the objects without a tag that are no operation's, nor a key's in use.
func (s *Slots) untagged() (list []untagged) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, c := range s.content {
		if c.isUntagged() {
			list = append(list, untagged{slot, c.since, publicOf(c.Object), c.importMAC})
		}
	}
	return list
}

// recogniseUntagged classifies objects without a tag again: the state may have their keys by now,
// or these keys may be destroyed.
func (s *Slots) recogniseUntagged(view *fsm.View) {
	list := s.untagged()
	known := originals(view, list)
	if len(known) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range list {
		if c := s.content[o.slot]; known[o.slot] != nil && c != nil && c.since == o.since {
			s.reclassify(view, o.slot, *c, known[o.slot])
		}
	}
}

// reclassify says again what an object without a tag is. With mu held.
func (s *Slots) reclassify(view *fsm.View, slot hsm.Slot, c SlotContent, original *fsm.Version) {
	if next := s.classifyUntagged(view, c, original); next.use != c.use || next.why != c.why {
		s.set(slot, next)
		s.device.reconciler.WakeUp()
	}
}

// compareAES finds out which AES keys without a tag are keys of the cluster. It asks the device
// once for each such object, and for each in a slot of this node once for each AES key. It returns
// later if that has to wait for the cluster's state or for the device. An object that the device
// fails to use is nobody's.
func (s *Slots) compareAES(ctx context.Context) (later bool) {
	for _, o := range s.untagged() {
		if o.public != nil || o.importMAC != nil {
			continue
		}
		s.mu.Lock()
		c, own := s.content[o.slot], s.runs.holds(o.slot)
		asks := c != nil && c.since == o.since && c.Object.Type.Symmetric()
		s.mu.Unlock()
		if !asks {
			continue
		}
		if s.device.node.AwaitsState() {
			return true
		}
		view := s.device.node.View()
		importMAC, original, err := s.device.originalOf(ctx, view, o.slot, own)
		if ctx.Err() != nil || errors.Is(err, hsm.ErrGone) || err != nil && IsPINError(err) {
			return true
		}
		if err != nil {
			importMAC, original = []byte{}, nil
		}
		s.mu.Lock()
		if c := s.content[o.slot]; c != nil && c.since == o.since {
			c.importMAC = importMAC
			s.reclassify(view, o.slot, *c, original)
		}
		s.mu.Unlock()
	}
	return false
}

// originalOf finds the version whose key the AES key in a slot is, or nil. An imported key is
// recognised by its import MAC, which is returned too. thorough compares the keys that the cluster made
// as well, at the cost of one CMAC each.
func (d *Device) originalOf(ctx context.Context, view *fsm.View, slot hsm.Slot, thorough bool) (importMAC []byte, original *fsm.Version, err error) {
	if importMAC, err = d.CMAC(ctx, slot, fsm.ImportMessage()); err != nil {
		return nil, nil, err
	}
	if original = originals(view, []untagged{{slot: slot, importMAC: importMAC}})[slot]; original != nil || !thorough {
		return importMAC, original, nil
	}
	for version := range view.AllVersions(fsm.VersionRef{}) {
		if len(version.Material.Check) == 0 {
			continue
		}
		check, err := d.CMAC(ctx, slot, fsm.CheckMessage(version.Request))
		if err != nil {
			return nil, nil, err
		}
		if bytes.Equal(check, version.Material.Check) {
			return importMAC, version, nil
		}
	}
	return importMAC, nil, nil
}

// originalsIn finds the versions whose keys the objects without a tag are, in a device whose table of
// slots may be closed. What the device does not answer about an AES key stays unknown.
func (d *Device) originalsIn(ctx context.Context, view *fsm.View, objects []hsm.Object) map[hsm.Slot]*fsm.Version {
	known := originals(view, untaggedIn(objects))
	for _, o := range objects {
		if _, ours := parseTag(o.Tag); ours || !o.Type.Symmetric() {
			continue
		}
		if _, original, err := d.originalOf(ctx, view, o.Slot, true); err == nil && original != nil {
			known[o.Slot] = original
		}
	}
	return known
}

// named returns the slots that hold the keys of these requests, as far as the table knows. It is for
// objects that have lost their tags.
func (s *Slots) named(view *fsm.View, named map[fsm.RequestID]bool) map[hsm.Slot]fsm.RequestID {
	s.mu.Lock()
	defer s.mu.Unlock()
	slots := make(map[hsm.Slot]fsm.RequestID)
	for slot, c := range s.content {
		if c.use != slotResident && c.use != slotFound && c.use != slotSpare {
			continue
		}
		if version, ok := view.Version(c.ref.Key, c.ref.N); ok && named[version.Request] {
			slots[slot] = version.Request
		}
	}
	return slots
}

// Adopted ends the adoption of an object that was kept aside: its key is a key of the cluster now.
// An object that another program made stays, as its owner finds it by its label and ID. One that a
// custodian made is deleted.
func (d *Device) Adopted(ctx context.Context, object hsm.Object, version *fsm.Version) error {
	if _, ours := parseTag(object.Tag); ours {
		return d.DeleteAside(ctx, object.Slot)
	}
	c, err := d.slots.claimAside(object.Slot, false)
	if err != nil {
		return err
	}
	c.use, c.ref, c.why = slotCopy, version.Ref(), "it is "+nameOf(d.node.View(), version)
	if version.Imported != nil {
		c.importMAC = version.Imported.Mark
	}
	d.slots.record(object.Slot, c)
	return nil
}

// CopyIn returns the version whose key another program's object is, if the slot holds one.
func (s *Slots) CopyIn(slot hsm.Slot) (fsm.VersionRef, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.content[slot]; c != nil && c.use == slotCopy {
		return c.ref, true
	}
	return fsm.VersionRef{}, false
}
