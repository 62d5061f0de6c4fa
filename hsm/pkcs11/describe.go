//go:build pkcs11

package pkcs11

import (
	"crypto"
	"crypto/ed25519"
	"crypto/rsa"
	"encoding/asn1"
	"math/big"
	"strconv"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

// This file derives a key's type and public key from its PKCS#11 attributes. A token stores a key pair as two
// objects, a private and a public one, which have the same CKA_ID.

// publicObject is the token object that holds the public key of a key pair.
type publicObject struct {
	handle pkcs11.ObjectHandle
	point  []byte // CKA_EC_POINT; nil for RSA, where the private key object has the public key too
}

// publicObjects returns the public keys stored in the token, indexed by CKA_ID.
func (s *session) publicObjects() (map[string]publicObject, error) {
	byID := map[string]publicObject{}
	found, err := s.find(noLimit, attribute(pkcs11.CKA_CLASS, pkcs11.CKO_PUBLIC_KEY), attribute(pkcs11.CKA_TOKEN, true))
	if err != nil {
		return nil, err
	}
	for _, object := range found {
		values, err := s.getAttributes(object, pkcs11.CKA_ID, pkcs11.CKA_KEY_TYPE)
		if isCode(err, pkcs11.CKR_OBJECT_HANDLE_INVALID) {
			continue // the object was deleted after the search
		}
		if err != nil {
			return nil, err
		}
		id, kind := string(values[0]), decodeUint(values[1])
		byID[id] = publicObject{handle: object}
		if kind != pkcs11.CKK_EC && kind != keyTypeEdwards {
			continue
		}

		values, err = s.getAttributes(object, pkcs11.CKA_EC_POINT)
		if isCode(err, pkcs11.CKR_OBJECT_HANDLE_INVALID) {
			continue
		}
		if err != nil {
			return nil, err
		}
		byID[id] = publicObject{handle: object, point: values[0]}
	}
	return byID, nil
}

// describeKey reads the identity, type and public key of a private or secret key object. publics is the
// result of publicObjects.
func (s *session) describeKey(class uint, handle pkcs11.ObjectHandle, publics map[string]publicObject) (*key, error) {
	values, err := s.getAttributes(handle, pkcs11.CKA_ID, pkcs11.CKA_LABEL, pkcs11.CKA_KEY_TYPE)
	if err != nil {
		return nil, err
	}
	id, label, kind := values[0], string(values[1]), decodeUint(values[2])
	k := &key{class: class, id: id, name: label, object: hsm.Object{Attributes: hsm.Attributes{Label: label}}}

	var sizeOrCurve string // for the display name of a type that package hsm does not support
	switch {
	case class == pkcs11.CKO_SECRET_KEY && secretFamilies[kind] != "":
		values, err := s.getAttributes(handle, pkcs11.CKA_VALUE_LEN)
		if err != nil {
			return nil, err
		}
		size := int(decodeUint(values[0]))
		if size == 0 { // SoftHSM does not report the length of an unwrapped key
			size = s.secretKeySize(handle)
		}
		if size > 0 {
			k.object.Type = typeBySize(secretFamilies[kind], 8*size)
			sizeOrCurve = strconv.Itoa(8 * size)
		}
	case class == pkcs11.CKO_PRIVATE_KEY && kind == pkcs11.CKK_RSA:
		values, err := s.getAttributes(handle, pkcs11.CKA_MODULUS, pkcs11.CKA_PUBLIC_EXPONENT)
		if err != nil {
			return nil, err
		}
		modulus, exponent := values[0], values[1]
		k.object.Public = rsaPublic(modulus, exponent)
		k.object.Type = typeOf(k.object.Public)
		sizeOrCurve = strconv.Itoa(new(big.Int).SetBytes(modulus).BitLen())
	case class == pkcs11.CKO_PRIVATE_KEY && (kind == pkcs11.CKK_EC || kind == keyTypeEdwards):
		values, err := s.getAttributes(handle, pkcs11.CKA_EC_PARAMS)
		if err != nil {
			return nil, err
		}
		k.object.Type = typeByCurve(values[0])
		sizeOrCurve = curveID(values[0])
		k.object.Public = parsePoint(k.object.Type, publics[string(k.id)].point)
	}
	if k.object.Type == "" {
		k.object.Type = foreignKeyType(kind, sizeOrCurve)
	}
	return k, nil
}

// describeUntypedKey describes a key for which describeKey failed with typeErr. Yubico's module cannot describe Ed25519
// keys in version 2.4.0, or wrapping and HMAC keys since 2.7.2. For one of the host's keys, whose type is required, it
// returns typeErr.
func (s *session) describeUntypedKey(class uint, handle pkcs11.ObjectHandle, typeErr error) (*key, error) {
	values, err := s.getAttributes(handle, pkcs11.CKA_ID, pkcs11.CKA_LABEL)
	if err != nil {
		return nil, err
	}
	k := &key{class: class, id: values[0], name: string(values[1])}
	if k.isHostKey() {
		return nil, typeErr
	}
	k.object.Label, k.object.Type = k.name, foreignKeyType(pkcs11.CKK_VENDOR_DEFINED, "")
	return k, nil
}

// secretFamilies maps the CKA_KEY_TYPE of a secret key to its family.
var secretFamilies = map[uint]hsm.Family{pkcs11.CKK_AES: hsm.FamilyAES, pkcs11.CKK_GENERIC_SECRET: hsm.FamilyHMAC}

// secretKeySize returns the length of a symmetric key in bytes, computed from the length of its wrapped
// form. It returns 0 if the key cannot be wrapped.
func (s *session) secretKeySize(key pkcs11.ObjectHandle) int {
	wrapper, _, err := s.requireWrappingKey("list")
	if err != nil {
		return 0
	}
	wrapped, err := s.module.WrapKey(s.handle, mechanism(wrapper.mechanism, nil), wrapper.key, key)
	if err != nil {
		return 0
	}
	return len(wrapped) - keyblob.WrappedSize(0) // subtract the fixed overhead of wrapping
}

// typeBySize returns the key type with the given family and size, or "" if there is none.
func typeBySize(family hsm.Family, bits int) hsm.KeyType {
	return hsm.KeyType(keytype.BySize(family, bits).Name)
}

// rsaPublic builds an RSA public key from big-endian integers. It returns nil if the exponent is too
// large for crypto/rsa.
func rsaPublic(modulus, exponent []byte) crypto.PublicKey {
	e := new(big.Int).SetBytes(exponent)
	if e.BitLen() > 31 {
		return nil
	}
	return &rsa.PublicKey{N: new(big.Int).SetBytes(modulus), E: int(e.Int64())}
}

// typeOf returns the key type of a public key, or "" if there is none.
func typeOf(public crypto.PublicKey) hsm.KeyType {
	return hsm.KeyType(keytype.FromPublicKey(public).Name)
}

// isDisabled reports whether GODEBUG=fips140=only rules out a type. The helper process that runs the vendor's module
// may have a different setting from its parent, so the parent filters the types that the helper reports.
func isDisabled(t hsm.KeyType) bool { return keytype.ByName(t).Disabled() }

// typeByCurve returns the key type for a CKA_EC_PARAMS value, or "" if the curve is unknown. Some tokens
// identify Ed25519 by its name, as a DER PrintableString, instead of by its object identifier.
func typeByCurve(params []byte) hsm.KeyType {
	if string(params) == "\x13\x0Cedwards25519" {
		return hsm.Ed25519
	}
	return hsm.KeyType(keytype.ByOID(params).Name)
}

// parsePoint parses a CKA_EC_POINT value, which is a DER OCTET STRING that contains the point or, in some
// tokens, the bare point. It returns nil if value does not encode a public key of the given type.
func parsePoint(keyType hsm.KeyType, value []byte) crypto.PublicKey {
	if keyType == hsm.Ed25519 {
		point := value
		if len(value) == 2+ed25519.PublicKeySize &&
			value[0] == asn1.TagOctetString && value[1] == ed25519.PublicKeySize {
			point = value[2:]
		}
		if len(point) == ed25519.PublicKeySize {
			return ed25519.PublicKey(point)
		}
		return nil
	}
	if t := keytype.ByName(keyType); t.Curve != nil {
		if public, err := publickey.ParsePKCS11Point(t.Curve, value); err == nil {
			return public
		}
	}
	return nil
}
