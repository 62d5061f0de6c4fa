package testyubihsm

import (
	"crypto/cipher"
)

// A wrapped object is a nonce, followed by the encryption of the wrap key's algorithm, the object's objectInfo and
// its value. A real device uses AES-CCM, which the standard library lacks. The stand-in uses AES-GCM with a nonce and
// a tag of the same sizes, since only devices decrypt wrapped objects.

const wrapNonceSize = 13

var wrapKeySizes = map[algorithm]int{algAES128CCMWrap: 16, algAES192CCMWrap: 24, algAES256CCMWrap: 32}

// wrappedHeader precedes the value of an object in the plaintext.
type wrappedHeader struct {
	WrapAlgorithm algorithm
	Object        objectInfo
}

type putWrapKeyArguments struct {
	Spec      objectSpec
	Delegated capabilities
}

func (d *Device) putWrapKey(a putWrapKeyArguments, value []byte) ([]byte, error) {
	if size, known := wrapKeySizes[a.Spec.Algorithm]; !known || size != len(value) {
		return nil, errInvalidData
	}
	key := newObject(typeWrapKey, originImported, value, a.Spec)
	key.delegated = a.Delegated
	return d.create(key)
}

func wrapCipher(key *object) cipher.AEAD {
	aead, err := cipher.NewGCMWithNonceSize(newAES(key.value), wrapNonceSize)
	if err != nil {
		panic(err)
	}
	return aead
}

type exportArguments struct {
	WrapKey objectID
	Type    objectType
	ID      objectID
}

func (d *Device) exportWrapped(a exportArguments, _ []byte) ([]byte, error) {
	key, err := d.store.get(objectRef{a.WrapKey, typeWrapKey}, capExportWrapped)
	if err != nil {
		return nil, err
	}
	o, err := d.store.get(objectRef{a.ID, a.Type}, capExportableUnderWrap)
	if err != nil {
		return nil, err
	}
	nonce := randomBytes(wrapNonceSize)
	plaintext := encode(wrappedHeader{key.Algorithm, o.objectInfo}, o.value)
	return encode(nonce, wrapCipher(key).Seal(nil, nonce, plaintext, nil)), nil
}

type importArguments struct {
	WrapKey objectID
	Nonce   [wrapNonceSize]byte
}

// importWrapped restores an object under its original ID.
func (d *Device) importWrapped(a importArguments, ciphertext []byte) ([]byte, error) {
	d.imports++
	if d.importsToReject > 0 {
		d.importsToReject--
		if d.onReject != nil {
			d.onReject()
		}
		return nil, errInvalidData
	}

	key, err := d.store.get(objectRef{a.WrapKey, typeWrapKey}, capImportWrapped)
	if err != nil {
		return nil, err
	}
	plaintext, err := wrapCipher(key).Open(nil, a.Nonce[:], ciphertext, nil)
	if err != nil {
		return nil, errInvalidData
	}
	header, value, err := decode[wrappedHeader](plaintext)
	if err != nil {
		return nil, err
	}
	o := &object{objectInfo: header.Object, value: value}
	o.Origin |= originWrappedFlag
	if err := d.store.add(o); err != nil {
		return nil, err
	}
	return encode(o.Type, o.ID), nil
}
