package testyubihsm

import (
	"bytes"
	"crypto"
	"math/rand/v2"
)

// These are the limits of a device's storage. An object occupies whole pages.
const (
	maxObjects = 256
	pageSize   = 126
	totalPages = 1024
)

// objectID is unique among the objects of one type.
type objectID uint16

const (
	anyID      objectID = 0 // asks the device to choose an ID
	reservedID objectID = 0xffff
)

type objectType byte

const (
	typeOpaque            objectType = 0x01
	typeAuthenticationKey objectType = 0x02
	typeAsymmetricKey     objectType = 0x03
	typeWrapKey           objectType = 0x04
	typeHMACKey           objectType = 0x05
	typeSymmetricKey      objectType = 0x08
)

// origin records how an object came into the device.
type origin byte

const (
	originGenerated   origin = 0x01
	originImported    origin = 0x02
	originWrappedFlag origin = 0x10 // added when the object is imported in wrapped form
)

// domains is a set of the device's 16 partitions.
type domains uint16

const allDomains domains = 0xffff

// label is an object's name, padded with zeros.
type label [40]byte

func newLabel(text string) (l label) {
	copy(l[:], text)
	return l
}

func (l label) String() string { return string(bytes.TrimRight(l[:], "\x00")) }

// objectRef identifies an object. Like the following structures, it has the layout of the protocol.
type objectRef struct {
	ID   objectID
	Type objectType
}

// objectSpec is the first argument of the commands that create an object.
type objectSpec struct {
	ID           objectID
	Label        label
	Domains      domains
	Capabilities capabilities
	Algorithm    algorithm
}

// objectInfo is an object's metadata, which a wrapped object includes.
type objectInfo struct {
	Capabilities capabilities
	ID           objectID
	Size         uint16
	Domains      domains
	Type         objectType
	Algorithm    algorithm
	Sequence     byte // counts the earlier objects with this ID and type
	Origin       origin
	Label        label
}

type object struct {
	objectInfo
	delegated capabilities
	value     []byte
	private   crypto.Signer // the parsed value of an asymmetric key
}

func newObject(t objectType, from origin, value []byte, spec objectSpec) *object {
	return &object{value: value, objectInfo: objectInfo{
		Capabilities: spec.Capabilities, ID: spec.ID, Size: uint16(len(value)), Domains: spec.Domains,
		Type: t, Algorithm: spec.Algorithm, Origin: from, Label: spec.Label,
	}}
}

func (o *object) ref() objectRef { return objectRef{o.ID, o.Type} }

func (o *object) pages() int { return (len(o.value) + pageSize - 1) / pageSize }

// store is a device's persistent memory.
type store struct {
	objects   map[objectRef]*object
	sequences map[objectRef]byte // the Sequence of the next object with each ID and type
}

func newStore() *store {
	return &store{objects: map[objectRef]*object{}, sequences: map[objectRef]byte{}}
}

// add stores o, and sets its sequence number and, for anyID, its ID.
func (s *store) add(o *object) (err error) {
	if o.ID == anyID {
		o.ID = s.unusedID(o.Type)
	}
	switch {
	case o.ID == reservedID:
		return errInvalidID
	case s.objects[o.ref()] != nil:
		return errObjectExists
	case len(s.objects) == maxObjects || o.pages() > s.freePages():
		return errStorageFailed
	}
	if o.Type == typeAsymmetricKey {
		if o.private, err = parsePrivateKey(o.Algorithm, o.value); err != nil {
			return err
		}
	}
	o.Sequence = s.sequences[o.ref()]
	s.sequences[o.ref()]++
	s.objects[o.ref()] = o
	return nil
}

func (s *store) mustAdd(o *object) {
	if err := s.add(o); err != nil {
		panic(err)
	}
}

func (s *store) unusedID(t objectType) objectID {
	for {
		id := 1 + rand.N(reservedID-1)
		if s.objects[objectRef{id, t}] == nil {
			return id
		}
	}
}

func (s *store) freePages() int {
	free := totalPages
	for _, o := range s.objects {
		free -= o.pages()
	}
	return free
}

// get returns an object, provided that it has the required capabilities.
func (s *store) get(ref objectRef, required capabilities) (*object, error) {
	o := s.objects[ref]
	switch {
	case o == nil:
		return nil, errObjectNotFound
	case o.Capabilities&required != required:
		return nil, errInsufficientPermissions
	}
	return o, nil
}
