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

// This file has the objects that are no keys of a type in package hsm. Other programs have made
// them, and they are lost when the token is initialised. So they are listed too, with the name that
// the token has for their type.

// Classes of PKCS #11 3 that package pkcs11 does not have.
const (
	classProfile    = 0x09
	classValidation = 0x0A
)

// builtInClasses lists the classes of objects that describe the token itself.
var builtInClasses = map[uint]bool{pkcs11.CKO_HW_FEATURE: true, pkcs11.CKO_MECHANISM: true, classProfile: true, classValidation: true}

// keyClasses lists the classes that session.list reads itself.
var keyClasses = map[uint]bool{pkcs11.CKO_PRIVATE_KEY: true, pkcs11.CKO_SECRET_KEY: true}

var classNames = map[uint]hsm.KeyType{
	pkcs11.CKO_DATA: "data", pkcs11.CKO_CERTIFICATE: "certificate", pkcs11.CKO_PUBLIC_KEY: "public-key",
	pkcs11.CKO_DOMAIN_PARAMETERS: "domain-parameters", pkcs11.CKO_OTP_KEY: "otp-key",
}

var keyTypeNames = map[uint]hsm.KeyType{
	pkcs11.CKK_RSA: "rsa", pkcs11.CKK_EC: "ec", keyTypeEdwards: "ec", pkcs11.CKK_AES: "aes", pkcs11.CKK_GENERIC_SECRET: "generic-secret",
	pkcs11.CKK_DSA: "dsa", pkcs11.CKK_DH: "dh", pkcs11.CKK_DES: "des", pkcs11.CKK_DES2: "des2", pkcs11.CKK_DES3: "des3",
}

// foreignKeyType returns the token's name for a type of key that hsm has no name for. detail is a size in
// bits or the identifier of a curve, or empty.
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

// listForeignObjects lists what other programs have on the token besides private and secret keys. paired has the
// CKA_IDs of the private keys, to which public keys belong.
func (s *session) listForeignObjects(paired map[string]bool) (list []*key, err error) {
	found, err := s.find(0, attribute(pkcs11.CKA_TOKEN, true))
	if err != nil {
		return nil, err
	}
	keys := map[pkcs11.ObjectHandle]bool{}
	for class := range keyClasses {
		handles, err := s.find(0, attribute(pkcs11.CKA_CLASS, class), attribute(pkcs11.CKA_TOKEN, true))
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
			continue // deleted since
		}
		if err != nil {
			return nil, err
		}
		_, _, ours := parseObjectID(k.id)
		if builtInClasses[k.class] || keyClasses[k.class] || ours || k.class == pkcs11.CKO_PUBLIC_KEY && len(k.id) > 0 && paired[string(k.id)] {
			continue
		}
		list = append(list, k)
	}
	return list, nil
}

// describeObject describes an object that is no private or secret key. The record of this package has the
// CKA_ID of the wrapping key, by which it is told from data of others.
func (s *session) describeObject(handle pkcs11.ObjectHandle) (*key, error) {
	values, err := s.get(handle, pkcs11.CKA_CLASS)
	if err != nil {
		return nil, err
	}
	k := &key{class: decodeUint(values[0])}
	label, err := s.getOptional(handle, pkcs11.CKA_LABEL)
	if err != nil {
		return nil, err
	}
	k.name, k.object.Label = string(label), string(label)
	if k.object.Type = classNames[k.class]; k.object.Type == "" {
		k.object.Type = hsm.KeyType(fmt.Sprintf("class-0x%X", k.class))
	}
	if k.class != pkcs11.CKO_DATA {
		k.id, err = s.getOptional(handle, pkcs11.CKA_ID)
		return k, err
	}
	application, err := s.getOptional(handle, pkcs11.CKA_APPLICATION)
	if string(application) == recordName && k.object.Label == recordName {
		k.id = objectID(0, nil)
	}
	return k, err
}

// getOptional reads an attribute that an object may not have.
func (s *session) getOptional(handle pkcs11.ObjectHandle, attribute uint) ([]byte, error) {
	values, err := s.get(handle, attribute)
	if isCode(err, pkcs11.CKR_ATTRIBUTE_TYPE_INVALID, pkcs11.CKR_ATTRIBUTE_SENSITIVE) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return values[0], nil
}

// foreignSlot returns the first slot that another program's object may get. It stays the same as long as
// the object's CKA_ID does, or its label if it has no CKA_ID.
func (k *key) foreignSlot() hsm.Slot {
	sum := fnv.New32a()
	sum.Write(append([]byte{byte(k.class)}, k.id...))
	if !keyClasses[k.class] && len(k.id) == 0 {
		sum.Write([]byte(k.object.Label))
	}
	return firstForeignSlot + hsm.Slot(sum.Sum32()%firstForeignSlot)
}

// withLoginOrBlank is withLogin, and also works on a token that has no user yet. On such a token
// everybody sees all objects. Without any it is blank.
func (t *token) withLoginOrBlank(op string, changes bool, do func(*session) error) error {
	err := t.withLogin(op, changes, do)
	if !errors.Is(err, hsm.ErrNotInitialised) || t.options.Initialised {
		return err
	}
	defer t.invalidateKeys() // its future user sees more
	return t.with(op, changes, func(s *session) error {
		if known, listErr := s.list(); listErr != nil || len(known) == 0 {
			return firstErr(listErr, err)
		}
		return do(s)
	})
}
