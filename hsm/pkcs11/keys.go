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

// key describes the key in a slot and the attributes by which a session finds it.
type key struct {
	class  uint
	id     []byte // CKA_ID
	name   string // CKA_LABEL
	object hsm.Object
	flaws  flaws // guarded by token.mu once the key is known
	fresh  bool  // in a YubiHSM: made since it was opened, and never restored from a backup
}

// idPrefix is how CKA_ID begins for a key that was made here. Four bytes of slot and the host's
// tag follow.
const idPrefix = "KC\x01"

func objectID(slot hsm.Slot, tag []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte(idPrefix), uint32(slot)), tag...)
}

func parseObjectID(id []byte) (slot hsm.Slot, tag []byte, ours bool) {
	rest, ours := bytes.CutPrefix(id, []byte(idPrefix))
	if !ours || len(rest) < 4 || len(rest) > 4+hsm.MaxTag {
		return 0, nil, false
	}
	slot = hsm.Slot(binary.BigEndian.Uint32(rest))
	return slot, rest[4:], slot <= lastHostSlot
}

// isHostKey reports whether the key was made or unwrapped for a slot.
func (k *key) isHostKey() bool {
	slot, _, ours := parseObjectID(k.id)
	return ours && slot > 0 || k.name == labelKey
}

// sameAs reports whether other, from a later listing of the token, is the same key.
func (k *key) sameAs(other *key) bool {
	return k != nil && k.class == other.class && bytes.Equal(k.id, other.id) && k.object.Type == other.object.Type &&
		k.object.Label == other.object.Label && keytype.PublicKeysEqual(k.object.Public, other.object.Public)
}

// searchTemplate returns the attributes by which a session finds the key.
func (k *key) searchTemplate() []*pkcs11.Attribute {
	template := []*pkcs11.Attribute{attribute(pkcs11.CKA_CLASS, k.class), attribute(pkcs11.CKA_TOKEN, true), attribute(pkcs11.CKA_LABEL, k.name)}
	if keyClasses[k.class] || len(k.id) > 0 { // other objects may have no CKA_ID
		template = append(template, attribute(pkcs11.CKA_ID, k.id))
	}
	return template
}

// list reads every object in the token. Those of other programs get slots after those of the host's
// keys.
func (s *session) list() (map[hsm.Slot]*key, error) {
	defer s.reading()()
	s.mu.Lock()
	changesBefore := s.changes
	s.mu.Unlock()
	publics, err := s.publicObjects()
	if err != nil {
		return nil, err
	}
	r, err := s.record()
	if err != nil {
		return nil, err
	}
	known, paired := map[hsm.Slot]*key{}, map[string]bool{}
	var others []*key
	for _, class := range []uint{pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_SECRET_KEY} {
		found, err := s.find(0, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true))
		if err != nil {
			return nil, err
		}
		for _, handle := range found {
			k, err := s.describeKey(class, handle, publics)
			if err == nil && k.isHostKey() {
				err = s.inspectKey(held{k, handle}, publics[string(k.id)].handle, r.trusted)
			}
			if isCode(err, pkcs11.CKR_OBJECT_HANDLE_INVALID) {
				continue // deleted since
			}
			if err != nil {
				return nil, err
			}
			paired[string(k.id)] = true
			slot, tag, ours := parseObjectID(k.id)
			switch {
			case ours && slot == 0: // the wrapping key
			case ours && known[slot] == nil:
				k.object.Slot, k.object.Tag = slot, tag
				known[slot] = k
			default:
				others = append(others, k)
			}
		}
	}
	if others, err = s.vendor.assignSlots(s, known, others); err != nil {
		return nil, err
	}
	if s.options.Initialised { // the other keys are its owner's
		s.hiddenKeys.Store(int64(len(slices.DeleteFunc(others, s.vendor.isOwn))))
		others = nil
	} else {
		more, err := s.listForeignObjects(paired)
		if err != nil {
			return nil, err
		}
		others = slices.DeleteFunc(append(others, more...), s.vendor.isOwn)
	}
	slices.SortStableFunc(others, func(a, b *key) int {
		return cmp.Or(bytes.Compare(a.id, b.id), cmp.Compare(a.class, b.class), cmp.Compare(a.object.Label, b.object.Label))
	})
	for _, k := range others {
		slot := k.foreignSlot()
		for known[slot] != nil {
			slot++
		}
		k.object.Slot, k.object.ID = slot, k.id
		known[slot] = k
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.changes != changesBefore { // a key was made or deleted meanwhile: do not cache this list
		return known, nil
	}
	s.orphanPublics = map[hsm.Slot][]byte{}
	for id := range publics {
		if slot, _, ours := parseObjectID([]byte(id)); ours && known[slot] == nil {
			s.orphanPublics[slot] = []byte(id)
		}
	}
	for slot, k := range known {
		if cached := s.known[slot]; cached.sameAs(k) {
			cached.flaws = k.flaws
			known[slot] = cached // so that the sessions' handles on it stay valid
		}
	}
	s.known = known
	return maps.Clone(known), nil
}

// invalidateKeys makes the next operation list the keys again.
func (t *token) invalidateKeys() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.known = nil
	t.changes++
}

// findKey returns the key in a slot for its use, and the session's handle on it.
func (s *session) findKey(op string, slot hsm.Slot) (held, error) {
	h, err := s.findObject(op, slot)
	if err == nil && h.key.object.Type.Family() == "" {
		return held{}, s.fail(op, hsm.ErrUnsupported, fmt.Sprintf("slot %d holds an object of type %s", slot, h.key.object.Type))
	}
	return h, err
}

// findObject returns the object in a slot, of whatever type.
func (s *session) findObject(op string, slot hsm.Slot) (held, error) {
	s.mu.Lock()
	listed, k := s.known != nil, s.known[slot]
	s.mu.Unlock()
	if !listed {
		known, err := s.list()
		if err != nil {
			return held{}, err
		}
		k = known[slot]
	}
	if k == nil {
		return held{}, s.fail(op, hsm.ErrNoKey, "")
	}
	if h := s.keys[slot]; h.key == k {
		return h, nil
	}
	found, err := s.find(1, k.searchTemplate()...)
	switch {
	case err != nil:
		return held{}, err
	case len(found) == 0:
		s.mu.Lock()
		if s.known[slot] == k {
			delete(s.known, slot)
			s.changes++
		}
		s.mu.Unlock()
		return held{}, s.fail(op, hsm.ErrNoKey, "another program has deleted it")
	}
	s.keys[slot] = held{k, found[0]}
	return s.keys[slot], nil
}

// listObjects lists the objects in slot order.
func (t *token) listObjects() (objects []hsm.Object, err error) {
	err = t.withLoginOrBlank("list", false, func(s *session) error {
		known, err := s.list()
		for _, slot := range slices.Sorted(maps.Keys(known)) {
			objects = append(objects, known[slot].object)
		}
		return err
	})
	return objects, err
}

// remove deletes the object in a slot.
func (t *token) remove(slot hsm.Slot) error {
	const op = "delete"
	return t.withLoginOrBlank(op, true, func(s *session) error {
		h, err := s.findObject(op, slot)
		if err != nil {
			return err
		}
		if slot <= lastHostSlot {
			return s.vendor.remove(s, slot, h)
		}
		// Another program may have given several keys the same name.
		matches, err := s.find(0, h.key.searchTemplate()...)
		if err != nil {
			return err
		}
		if len(matches) != 1 {
			const text = "%d objects of another program have this label and CKA_ID (%X): delete the right one with the token's own tool"
			return s.fail(op, hsm.ErrWrongState, fmt.Sprintf(text, len(matches), h.key.id))
		}
		return s.removeObject(slot, h)
	})
}

// removeObject deletes an object. The private half of a key goes first: without it there is no key.
func (s *session) removeObject(slot hsm.Slot, h held) error {
	if err := s.module.DestroyObject(s.handle, h.handle); err != nil {
		return err
	}
	s.mu.Lock()
	delete(s.known, slot)
	s.changes++
	s.mu.Unlock()
	if h.key.class != pkcs11.CKO_PRIVATE_KEY || len(h.key.id) == 0 {
		return nil // no public half, or one that cannot be told from others
	}
	if err := s.destroy(pkcs11.CKO_PUBLIC_KEY, h.key.id); err != nil {
		return partialError{err}
	}
	return nil
}

// destroy deletes the objects of a class that have this CKA_ID.
func (s *session) destroy(class uint, id []byte) error {
	found, err := s.find(0, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true), attribute(pkcs11.CKA_ID, id))
	for _, object := range found {
		if err := s.module.DestroyObject(s.handle, object); err != nil {
			return err
		}
	}
	return err
}
