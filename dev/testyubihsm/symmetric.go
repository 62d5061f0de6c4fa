package testyubihsm

import (
	"crypto/aes"
	"slices"
)

var aesKeySizes = map[algorithm]int{algAES128: 16, algAES192: 24, algAES256: 32}

func (d *Device) generateSymmetricKey(spec objectSpec, _ []byte) ([]byte, error) {
	size, known := aesKeySizes[spec.Algorithm]
	if !known {
		return nil, errInvalidData
	}
	return d.create(newObject(typeSymmetricKey, originGenerated, randomBytes(size), spec))
}

func (d *Device) encryptECB(id objectID, data []byte) ([]byte, error) {
	key, err := d.store.get(objectRef{id, typeSymmetricKey}, capEncryptECB)
	if err != nil {
		return nil, err
	}
	if len(data) == 0 || len(data)%aes.BlockSize != 0 {
		return nil, errWrongLength
	}
	cipher := newAES(key.value)
	for block := range slices.Chunk(data, aes.BlockSize) {
		cipher.Encrypt(block, block)
	}
	return data, nil
}
