//go:build pkcs11

package pkcs11

import (
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"maps"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// The host (the program that uses the driver) addresses keys by slot number. This file maps those slots to the
// keys in a YubiHSM. The device stores only an object number and a label with a key, and both are part of the
// wrapped key, so they cannot encode a slot. Each slot therefore has an entry: a data object that identifies
// the key and holds the host's label and tag. Two slots refer to the same key if the host unwraps a key that
// the device already holds.
//
// An entry is written before its key is created, and deleted after the key. Every key thus has an entry. An
// entry without a key is stale, and counts as an empty slot. The encoding, with sizes in bytes, is:
//
//	01 | class of the key (1) | object number (2) | length (1) | label | tag, to the end

const (
	entryVersion    = 1
	entryHeaderSize = 5
)

func slotLabel(slot hsm.Slot) string { return fmt.Sprintf("%s%d", labelSlot, slot) }

// yubihsmKey returns the description of a key in slot whose object number is id.
func yubihsmKey(slot hsm.Slot, keyType hsm.KeyType, id []byte, a hsm.Attributes) *key {
	object := hsm.Object{Slot: slot, Type: keyType, Attributes: hsm.Attributes{Label: a.Label, Tag: a.Tag}}
	return &key{class: classOf(keyType), id: id, name: labelKey, object: object}
}

// putEntry stores the entry of a key's slot.
func (s *session) putEntry(k *key) error {
	value := append([]byte{entryVersion, byte(k.class)}, k.id...)
	value = append(append(value, byte(len(k.object.Label))), k.object.Label...)
	return s.putData(slotLabel(k.object.Slot), append(value, k.object.Tag...))
}

// parseEntry decodes an entry from its data object's label and value, and reports whether it is valid. The
// result has no key type or public key, since an entry does not store them.
func parseEntry(label string, value []byte) (*key, bool) {
	var slot hsm.Slot
	_, err := fmt.Sscanf(label, labelSlot+"%d", &slot)
	if err != nil || slotLabel(slot) != label {
		return nil, false
	}
	if slot < 1 || slot > lastHostSlot || len(value) < entryHeaderSize {
		return nil, false
	}
	version, class, number, labelSize := value[0], value[1], value[2:4], int(value[4])
	body := value[entryHeaderSize:]
	if version != entryVersion || len(body) < labelSize {
		return nil, false
	}
	attrs := hsm.Attributes{Label: string(body[:labelSize]), Tag: body[labelSize:]}
	return &key{class: uint(class), id: number, name: labelKey, object: hsm.Object{Slot: slot, Attributes: attrs}}, true
}

// hasSameNumber reports whether two keys have the same class and object number, which identify a YubiHSM object.
func (k *key) hasSameNumber(other *key) bool {
	return k.class == other.class && string(k.id) == string(other.id)
}

// assignSlots matches found, the keys in the device, with the entries. It adds each of the host's keys to known, under
// every slot whose entry refers to it, and records the stale entries in y.staleSlots.
//
// The host's keys all have the same CKA_LABEL (key.name), which is labelKey. The keys with any other label are
// returned in others.
func (y *yubiHSM) assignSlots(s *session, known map[hsm.Slot]*key, found []*key) (others []*key, err error) {
	entries, err := s.findByLabel(pkcs11.CKO_DATA,
		func(label string) bool { return strings.HasPrefix(label, labelSlot) })
	if err != nil {
		return nil, err
	}
	stale := map[hsm.Slot]bool{}
	for _, object := range entries {
		values, err := s.getAttributes(object.handle, pkcs11.CKA_VALUE)
		if err != nil {
			return nil, err
		}
		entry, ok := parseEntry(object.label, values[0])
		if !ok {
			continue
		}
		stale[entry.object.Slot] = true // until its key is found
		for _, k := range found {
			if k.name == labelKey && k.hasSameNumber(entry) {
				entry.object.Type, entry.object.Public, entry.flaws = k.object.Type, k.object.Public, k.flaws
				known[entry.object.Slot] = entry
				delete(stale, entry.object.Slot)
			}
		}
	}
	y.mu.Lock()
	y.staleSlots = stale
	y.mu.Unlock()
	for _, k := range found {
		if k.name != labelKey {
			others = append(others, k)
		}
	}
	return others, nil
}

// deleteStaleEntries deletes the entries that have no key. It must run before a key is created, because a
// stale entry could refer to the new key's object number.
func (y *yubiHSM) deleteStaleEntries(s *session) error {
	y.mu.Lock()
	stale := maps.Clone(y.staleSlots)
	y.mu.Unlock()
	for slot := range stale {
		if err := s.deleteData(slotLabel(slot)); err != nil {
			return err
		}
		y.mu.Lock()
		delete(y.staleSlots, slot)
		y.mu.Unlock()
	}
	return nil
}

// slotsOf returns the cached slots whose key has the class and object number of k.
func (s *session) slotsOf(k *key) (same []hsm.Slot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for slot, other := range s.cachedKeys {
		if k.hasSameNumber(other) {
			same = append(same, slot)
		}
	}
	return same
}

// pickObjectNumber returns an object number that no key of this class uses. It chooses uniformly at random,
// so that keys generated in different devices rarely collide.
func (s *session) pickObjectNumber(class uint) ([]byte, error) {
	for {
		id := make([]byte, 2)
		rand.Read(id)
		if number := binary.BigEndian.Uint16(id); number == 0 || number == 0xFFFF { // the device reserves these numbers
			continue
		}
		found, err := s.find(1, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_ID, id))
		if err != nil || len(found) == 0 {
			return id, err
		}
	}
}

// generate creates a key in slot, under an unused object number.
func (y *yubiHSM) generate(s *session, slot hsm.Slot, keyType hsm.KeyType, a hsm.Attributes, _ record) (*key, error) {
	if err := y.deleteStaleEntries(s); err != nil {
		return nil, err
	}
	k := yubihsmKey(slot, keyType, nil, a)
	var err error
	if k.id, err = s.pickObjectNumber(k.class); err != nil {
		return nil, err
	}
	if err := s.putEntry(k); err != nil {
		return nil, err
	}
	if err := s.generateKey(k, wrapWithAnyKey); err != nil {
		s.invalidateKeys() // the entry may have no key; the next lookup rereads the device and finds out
		return nil, err
	}
	k.fresh = true // the device has not yet shown that it can restore this key from a wrapped copy
	return k, nil
}

// remove deletes a slot's entry, and also its key unless another slot refers to that key.
func (*yubiHSM) remove(s *session, slot hsm.Slot, h keyHandle) error {
	if len(s.slotsOf(h.key)) < 2 {
		if err := s.module.DestroyObject(s.handle, h.handle); err != nil {
			return err
		}
	}
	s.mu.Lock()
	delete(s.cachedKeys, slot)
	s.changes++ // prevents a concurrent listing from caching the deleted key
	s.mu.Unlock()
	if err := s.deleteData(slotLabel(slot)); err != nil {
		s.invalidateKeys()
		return partialError{err} // the key may already have been deleted
	}
	return nil
}

// checkMessage is the fixed input of checkValue.
const checkMessage = "keycustodian v1 yubihsm check value"

// checkValue returns the CMAC of checkMessage. It identifies an AES key, which has no public key to compare.
func (s *session) checkValue(h keyHandle) ([keyblob.CheckSize]byte, error) {
	block := &tokenCipher{session: s, key: h} // a cipher.Block, which records the token's error in block.err
	sum := keyblob.CMAC(block, []byte(checkMessage))
	return sum, block.err
}

// blob encodes wrapped, the output of C_WrapKey, with the metadata that identifies the key and its DKEK.
// r is the driver's record of the token, which has the DKEK's key check value.
func (*yubiHSM) blob(s *session, _ string, h keyHandle, r record, wrapped []byte) ([]byte, error) {
	b := keyblob.YubiHSMBlob{
		KCV: r.kcv, Type: keyblob.TypeOf(h.key.object.Type.Family()), Number: binary.BigEndian.Uint16(h.key.id),
		Public: h.key.object.Public, Wrapped: wrapped,
	}
	if h.key.object.Type.Symmetric() {
		var err error
		if b.Check, err = s.checkValue(h); err != nil {
			return nil, err
		}
		b.Size = h.key.object.Type.Bits() / 8
	}
	return b.Bytes()
}
