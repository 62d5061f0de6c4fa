//go:build pkcs11

package pkcs11

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// This file maps the token's objects to slots, and caches the mapping in token.cachedKeys. A slot here is an
// hsm.Slot, the number by which the host refers to a key. It is unrelated to a PKCS#11 slot.
//
// The host is the program that uses the driver, and the objects of other programs are called foreign. Each
// change to the cache increments token.changes, by which a concurrent listing detects that it may be stale.

// key describes the object in a slot, including the attributes by which a session finds it.
type key struct {
	class  uint   // CKA_CLASS
	id     []byte // CKA_ID
	name   string // CKA_LABEL
	object hsm.Object
	flaws  flaws // protections that the token does not enforce; guarded by token.mu once in token.cachedKeys
	fresh  bool  // YubiHSM only: generated since the token was opened, and not yet restored from a backup
}

const (
	idPrefix        = "KC\x01" // marks a CKA_ID that this package assigned
	idSlotSize      = 4        // size of the slot in such a CKA_ID, in bytes
	wrappingKeySlot = 0        // reserved for the key under which the host's keys are wrapped
)

// objectID returns the CKA_ID for a key: idPrefix, the slot (big-endian) and a tag that the host chose.
func objectID(slot hsm.Slot, tag []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte(idPrefix), uint32(slot)), tag...)
}

// parseObjectID reverses objectID. ours reports whether id has that form.
func parseObjectID(id []byte) (slot hsm.Slot, tag []byte, ours bool) {
	rest, ours := bytes.CutPrefix(id, []byte(idPrefix))
	if !ours || len(rest) < idSlotSize || len(rest) > idSlotSize+hsm.MaxTag {
		return 0, nil, false
	}
	slot = hsm.Slot(binary.BigEndian.Uint32(rest))
	return slot, rest[idSlotSize:], slot <= lastHostSlot
}

// isHostKey reports whether this package generated or unwrapped the key for the host. Such a key has a CKA_ID
// that encodes a slot other than the wrapping key's. In a YubiHSM, it has the label labelKey instead.
func (k *key) isHostKey() bool {
	slot, _, ours := parseObjectID(k.id)
	return (ours && slot > wrappingKeySlot) || k.name == labelKey
}

// sameAs reports whether other, from a later listing of the token, is the same key. k may be nil.
func (k *key) sameAs(other *key) bool {
	return k != nil && k.class == other.class && bytes.Equal(k.id, other.id) && k.object.Type == other.object.Type &&
		k.object.Label == other.object.Label && keytype.PublicKeysEqual(k.object.Public, other.object.Public)
}

// searchTemplate returns the attributes by which a session finds the key.
func (k *key) searchTemplate() []*pkcs11.Attribute {
	template := []*pkcs11.Attribute{attribute(pkcs11.CKA_CLASS, k.class), attribute(pkcs11.CKA_TOKEN, true),
		attribute(pkcs11.CKA_LABEL, k.name)}
	if keyClasses[k.class] || len(k.id) > 0 { // other objects may have no CKA_ID
		template = append(template, attribute(pkcs11.CKA_ID, k.id))
	}
	return template
}

// list reads the token's objects and returns them by slot. It also refreshes the cache, unless the keys
// changed while it ran. The objects of other programs get slots from firstForeignSlot upwards, or are
// omitted if the token is owner-managed, that is, initialised with the vendor's tool (Options.Initialised).
func (s *session) list() (map[hsm.Slot]*key, error) {
	defer s.readLockObjects()()
	s.mu.Lock()
	changesBefore := s.changes
	s.mu.Unlock()
	publics, err := s.publicObjects()
	if err != nil {
		return nil, err
	}
	r, err := s.record() // the driver's metadata, which shows whether the wrapping key is marked as trusted
	if err != nil {
		return nil, err
	}

	// Read the private and secret keys. Those whose CKA_ID encodes a slot go straight into known. The rest go
	// into others, as does a second key that claims the same slot.
	known := map[hsm.Slot]*key{}
	keyIDs := map[string]bool{}
	var others []*key
	for _, class := range []uint{pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_SECRET_KEY} {
		found, err := s.find(noLimit, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true))
		if err != nil {
			return nil, err
		}
		for _, handle := range found {
			k, err := s.describeAndInspectKey(class, handle, publics, r.trusted)
			if isCode(err, pkcs11.CKR_OBJECT_HANDLE_INVALID) {
				continue // the key was deleted after the search
			}
			if err != nil {
				return nil, err
			}
			keyIDs[string(k.id)] = true
			slot, tag, ours := parseObjectID(k.id)
			switch {
			case ours && slot == wrappingKeySlot: // not listed
			case ours && known[slot] == nil:
				k.object.Slot, k.object.Tag = slot, tag
				known[slot] = k
			default:
				others = append(others, k)
			}
		}
	}
	// A YubiHSM does not encode slots in CKA_IDs, so its host keys are moved from others to known here.
	others, err = s.vendor.assignSlots(s, known, others)
	if err != nil {
		return nil, err
	}

	// In a YubiHSM, the driver also has objects that occupy no slot. They are not foreign, so both branches
	// filter them out with isOwn.
	if s.options.Initialised { // the other keys belong to the token's owner, and are only counted
		others = slices.DeleteFunc(others, s.vendor.isOwn)
		s.hiddenKeys.Store(int64(len(others)))
	} else {
		more, err := s.listForeignObjects(keyIDs)
		if err != nil {
			return nil, err
		}
		others = slices.DeleteFunc(append(others, more...), s.vendor.isOwn)
		assignForeignSlots(known, others)
	}
	return s.cacheListing(known, publics, changesBefore), nil
}

// describeAndInspectKey is like describeKey, but also records the flaws of a host key. trusted specifies whether
// such a key should have CKA_WRAP_WITH_TRUSTED.
func (s *session) describeAndInspectKey(class uint, handle pkcs11.ObjectHandle, publics map[string]publicObject,
	trusted bool) (*key, error) {
	k, err := s.describeKey(class, handle, publics)
	if isCode(err, pkcs11.CKR_FUNCTION_FAILED, pkcs11.CKR_ATTRIBUTE_TYPE_INVALID) {
		return s.describeUntypedKey(class, handle, err)
	}
	if err != nil {
		return nil, err
	}
	if k.isHostKey() {
		err = s.inspectKey(keyHandle{k, handle}, publics[string(k.id)].handle, trusted)
	}
	return k, err
}

// assignForeignSlots adds each foreign object to known, in its preferred slot or the next free one.
func assignForeignSlots(known map[hsm.Slot]*key, foreign []*key) {
	// Sort, so that collisions between slots are resolved in the same way in each listing.
	slices.SortStableFunc(foreign, func(a, b *key) int {
		return cmp.Or(bytes.Compare(a.id, b.id), cmp.Compare(a.class, b.class),
			cmp.Compare(a.object.Label, b.object.Label))
	})
	for _, k := range foreign {
		slot := k.foreignSlot()
		for known[slot] != nil {
			slot++
		}
		k.object.Slot, k.object.ID = slot, k.id
		known[slot] = k
	}
}

// cacheListing caches the listing known, unless token.changes no longer equals changesBefore. It returns the
// listing in a map that the caller owns.
//
// publics holds the token's public keys by CKA_ID. Those of the driver whose private key is missing are cached
// in token.orphanPublics, so that they can be destroyed before their slot is reused.
func (s *session) cacheListing(known map[hsm.Slot]*key, publics map[string]publicObject,
	changesBefore int) map[hsm.Slot]*key {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.changes != changesBefore { // a key was created or deleted meanwhile, so the list may be stale
		return known
	}
	s.orphanPublics = map[hsm.Slot][]byte{}
	for id := range publics {
		if slot, _, ours := parseObjectID([]byte(id)); ours && known[slot] == nil {
			s.orphanPublics[slot] = []byte(id)
		}
	}
	for slot, k := range known {
		if cached := s.cachedKeys[slot]; cached.sameAs(k) {
			cached.flaws = k.flaws
			known[slot] = cached // sessions validate their cached handles by comparing this pointer
		}
	}
	s.cachedKeys = known
	return maps.Clone(known)
}

// invalidateKeys discards the cached list of keys, so that the next lookup reads it from the token.
func (t *token) invalidateKeys() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.cachedKeys = nil
	t.changes++
}

// findKey is like findObject, but fails unless the object is a key of a supported type.
func (s *session) findKey(op string, slot hsm.Slot) (keyHandle, error) {
	h, err := s.findObject(op, slot)
	if err == nil && h.key.object.Type.Family() == "" {
		return keyHandle{}, s.fail(op, hsm.ErrUnsupported,
			fmt.Sprintf("slot %d holds an object of type %s", slot, h.key.object.Type))
	}
	return h, err
}

// findObject returns the object in slot together with this session's handle for it, which it caches.
// It returns hsm.ErrNoKey if the slot is empty.
func (s *session) findObject(op string, slot hsm.Slot) (keyHandle, error) {
	s.mu.Lock()
	listed, k := s.cachedKeys != nil, s.cachedKeys[slot]
	s.mu.Unlock()
	if !listed {
		known, err := s.list()
		if err != nil {
			return keyHandle{}, err
		}
		k = known[slot]
	}
	if k == nil {
		return keyHandle{}, s.fail(op, hsm.ErrNoKey, "")
	}
	if h := s.keys[slot]; h.key == k {
		return h, nil
	}

	found, err := s.find(1, k.searchTemplate()...)
	switch {
	case err != nil:
		return keyHandle{}, err
	case len(found) == 0:
		s.mu.Lock()
		if s.cachedKeys[slot] == k {
			delete(s.cachedKeys, slot)
			s.changes++
		}
		s.mu.Unlock()
		return keyHandle{}, s.fail(op, hsm.ErrNoKey, "another program has deleted the key")
	}
	s.keys[slot] = keyHandle{k, found[0]}
	return s.keys[slot], nil
}

// listObjects returns the token's objects in slot order.
func (t *token) listObjects() (objects []hsm.Object, err error) {
	err = t.withLoginOrBlank("list", readOnly, func(s *session) error {
		known, err := s.list()
		if err != nil {
			return err
		}
		for _, slot := range slices.Sorted(maps.Keys(known)) {
			objects = append(objects, known[slot].object)
		}
		return nil
	})
	return objects, err
}

// remove deletes the object in a slot.
func (t *token) remove(slot hsm.Slot) error {
	const op = "delete"
	return t.withLoginOrBlank(op, mayModify, func(s *session) error {
		h, err := s.findObject(op, slot)
		if err != nil {
			return err
		}
		if slot <= lastHostSlot {
			return s.vendor.remove(s, slot, h)
		}
		// Another program may have created several objects with this label and CKA_ID. Do not guess which is meant.
		matches, err := s.find(noLimit, h.key.searchTemplate()...)
		if err != nil {
			return err
		}
		if len(matches) != 1 {
			const text = "%d objects created by another program have this label and CKA_ID (%X): " +
				"delete the intended one with the vendor's tool"
			return s.fail(op, hsm.ErrWrongState, fmt.Sprintf(text, len(matches), h.key.id))
		}
		return s.removeObject(slot, h)
	})
}

// removeObject deletes an object and, for a private key, its public key. The private key is deleted first,
// so that an interruption leaves an empty slot and not an incomplete key.
func (s *session) removeObject(slot hsm.Slot, h keyHandle) error {
	if err := s.module.DestroyObject(s.handle, h.handle); err != nil {
		return err
	}
	s.mu.Lock()
	delete(s.cachedKeys, slot)
	s.changes++
	s.mu.Unlock()
	if h.key.class != pkcs11.CKO_PRIVATE_KEY || len(h.key.id) == 0 {
		return nil // there is no public key, or no CKA_ID by which to identify it
	}
	if err := s.destroyPublicKey(h.key); err != nil {
		return partialError{err} // the token has changed despite the error: the private key is gone
	}
	return nil
}

// destroyPublicKey destroys the public key objects of the deleted private key k. They have its CKA_ID, but not
// necessarily its label, so the label is compared only if another private key has the same CKA_ID.
func (s *session) destroyPublicKey(k *key) error {
	if k.object.Slot <= lastHostSlot { // the CKA_ID contains the slot, so it is unique
		return s.destroy(pkcs11.CKO_PUBLIC_KEY, k.id)
	}
	others, err := s.find(1, attribute(pkcs11.CKA_CLASS, pkcs11.CKO_PRIVATE_KEY), attribute(pkcs11.CKA_ID, k.id))
	if err != nil {
		return err
	}
	if len(others) > 0 {
		return s.destroy(pkcs11.CKO_PUBLIC_KEY, k.id, attribute(pkcs11.CKA_LABEL, k.name))
	}
	return s.destroy(pkcs11.CKO_PUBLIC_KEY, k.id)
}

// destroy deletes the objects of a class that have this CKA_ID and the attributes in filter.
func (s *session) destroy(class uint, id []byte, filter ...*pkcs11.Attribute) error {
	filter = append(filter,
		attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true), attribute(pkcs11.CKA_ID, id))
	found, err := s.find(noLimit, filter...)
	for _, object := range found { // find can return objects together with an error
		if err := s.module.DestroyObject(s.handle, object); err != nil {
			return err
		}
	}
	return err
}
