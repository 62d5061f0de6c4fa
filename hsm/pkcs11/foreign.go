//go:build pkcs11

package pkcs11

import (
	"encoding/asn1"
	"errors"
	"fmt"
	"hash/fnv"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// This file lists foreign objects: certificates, data objects and keys that other programs have created.
// Initialising the token would destroy them, so they are listed even if the driver cannot use them. A type
// that package hsm does not support is named after its PKCS#11 class or key type.
//
// Despite its name, the Go type [key] describes any listed object, such as a certificate. Callers refer to an object
// by a number, its slot, which is unrelated to PKCS#11 slots. The driver encodes the slot in the CKA_ID of its own
// objects, and computes one for foreign objects.

// These object classes are defined in PKCS#11 version 3, but are missing from github.com/miekg/pkcs11.
const (
	classProfile    = 0x09
	classValidation = 0x0A
)

// builtInClasses is the set of object classes that describe the token itself.
var builtInClasses = map[uint]bool{
	pkcs11.CKO_HW_FEATURE: true, pkcs11.CKO_MECHANISM: true, classProfile: true, classValidation: true,
}

// keyClasses is the set of object classes that hold secrets. session.list reads these objects itself.
var keyClasses = map[uint]bool{pkcs11.CKO_PRIVATE_KEY: true, pkcs11.CKO_SECRET_KEY: true}

var classNames = map[uint]hsm.KeyType{
	pkcs11.CKO_DATA: "data", pkcs11.CKO_CERTIFICATE: "certificate", pkcs11.CKO_PUBLIC_KEY: "public-key",
	pkcs11.CKO_DOMAIN_PARAMETERS: "domain-parameters", pkcs11.CKO_OTP_KEY: "otp-key",
}

var keyTypeNames = map[uint]hsm.KeyType{
	pkcs11.CKK_RSA: "rsa", pkcs11.CKK_EC: "ec", keyTypeEdwards: "ec", pkcs11.CKK_AES: "aes",
	pkcs11.CKK_GENERIC_SECRET: "generic-secret", pkcs11.CKK_DSA: "dsa", pkcs11.CKK_DH: "dh",
	pkcs11.CKK_DES: "des", pkcs11.CKK_DES2: "des2", pkcs11.CKK_DES3: "des3",
}

// foreignKeyType returns a display name for a key type that package hsm does not support. kind is the
// CKA_KEY_TYPE. detail is a size in bits, a curve's object identifier, or empty.
func foreignKeyType(kind uint, detail string) hsm.KeyType {
	name, known := keyTypeNames[kind]
	switch {
	case !known:
		return hsm.KeyType(fmt.Sprintf("key-type-0x%X", kind))
	case detail != "":
		return name + "-" + hsm.KeyType(detail)
	}
	return name
}

// curveID returns the object identifier in CKA_EC_PARAMS, or "".
func curveID(params []byte) string {
	var id asn1.ObjectIdentifier
	if _, err := asn1.Unmarshal(params, &id); err != nil {
		return ""
	}
	return id.String()
}

// listForeignObjects returns the objects of other programs, except private and secret keys. paired is the
// set of the keys' CKA_IDs. A public key with such an ID is part of a pair, and is not listed separately.
func (s *session) listForeignObjects(paired map[string]bool) (list []*key, err error) {
	found, err := s.find(noLimit, attribute(pkcs11.CKA_TOKEN, true))
	if err != nil {
		return nil, err
	}
	keys := map[pkcs11.ObjectHandle]bool{}
	for class := range keyClasses {
		handles, err := s.find(noLimit, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true))
		if err != nil {
			return nil, err
		}
		for _, handle := range handles {
			keys[handle] = true
		}
	}

	for _, handle := range found {
		if keys[handle] {
			continue
		}
		k, err := s.describeObject(handle)
		if isCode(err, pkcs11.CKR_OBJECT_HANDLE_INVALID) {
			continue // the object was deleted after the search
		}
		if err != nil {
			return nil, err
		}
		if builtInClasses[k.class] || keyClasses[k.class] {
			continue
		}
		_, _, createdByDriver := parseObjectID(k.id)
		partOfPair := k.class == pkcs11.CKO_PUBLIC_KEY && len(k.id) > 0 && paired[string(k.id)]
		if createdByDriver || partOfPair {
			continue
		}
		list = append(list, k)
	}
	return list, nil
}

// describeObject describes an object that is not a private or secret key.
func (s *session) describeObject(handle pkcs11.ObjectHandle) (*key, error) {
	values, err := s.getAttributes(handle, pkcs11.CKA_CLASS)
	if err != nil {
		return nil, err
	}
	k := &key{class: decodeUint(values[0])}
	label, err := s.getOptional(handle, pkcs11.CKA_LABEL)
	if err != nil {
		return nil, err
	}
	k.name, k.object.Label = string(label), string(label)
	k.object.Type = classNames[k.class]
	if k.object.Type == "" {
		k.object.Type = hsm.KeyType(fmt.Sprintf("class-0x%X", k.class))
	}
	if k.class != pkcs11.CKO_DATA {
		k.id, err = s.getOptional(handle, pkcs11.CKA_ID)
		return k, err
	}
	application, err := s.getOptional(handle, pkcs11.CKA_APPLICATION)
	if string(application) == recordName && k.object.Label == recordName {
		// This is the driver's own metadata record. A data object has no CKA_ID, so borrow one that
		// parseObjectID recognises, or the record would be listed as foreign.
		k.id = objectID(wrappingKeySlot, nil)
	}
	return k, err
}

// getOptional reads one attribute. It returns nil if the object does not have it or will not reveal it.
func (s *session) getOptional(handle pkcs11.ObjectHandle, attribute uint) ([]byte, error) {
	values, err := s.getAttributes(handle, attribute)
	if isCode(err, pkcs11.CKR_ATTRIBUTE_TYPE_INVALID, pkcs11.CKR_ATTRIBUTE_SENSITIVE) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return values[0], nil
}

// foreignSlot returns the preferred slot for a foreign object. The slot is stable across listings, because
// it is a hash of the class and CKA_ID. An object outside keyClasses that has no CKA_ID uses its label instead.
//
// The result is at least firstForeignSlot, which is above the slots of the driver's keys, and less than twice that
// number. If two objects get the same result, the caller assigns the next free slot to the second.
func (k *key) foreignSlot() hsm.Slot {
	sum := fnv.New32a()
	sum.Write(append([]byte{byte(k.class)}, k.id...))
	if !keyClasses[k.class] && len(k.id) == 0 {
		sum.Write([]byte(k.object.Label))
	}
	return firstForeignSlot + hsm.Slot(sum.Sum32()%firstForeignSlot)
}

// withLoginOrBlank is like withLogin, but if the token has no user PIN yet, it calls do without a login. This gives
// access to the objects that such a token already holds. modifies specifies whether do can modify the objects.
//
// It still returns hsm.ErrNotInitialised for such a token if no objects are visible, or if Options.Initialised
// specifies that the token's owner initialises it instead of the driver.
func (t *token) withLoginOrBlank(op string, modifies bool, do func(*session) error) error {
	err := t.withLogin(op, modifies, do)
	if !errors.Is(err, hsm.ErrNotInitialised) || t.options.Initialised {
		return err
	}
	notInitialisedErr := err

	defer t.invalidateKeys() // a listing after a later login may show more objects
	return t.withSession(op, modifies, func(s *session) error {
		objects, err := s.list()
		if err != nil {
			return err
		}
		if len(objects) == 0 {
			return notInitialisedErr
		}
		return do(s)
	})
}
