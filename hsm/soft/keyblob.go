package soft

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// toKeyblob converts k to the type that package keyblob wraps. algorithms lists the algorithms that the
// blob permits, or is nil for the default list. ML-DSA and HMAC keys ignore it. The result shares memory with k.
func (k *key) toKeyblob(algorithms []byte) keyblob.PrivateKey {
	switch p := k.private.(type) {
	case *rsa.PrivateKey:
		return keyblob.RSA{Key: p, Algorithms: algorithms}
	case *ecdsa.PrivateKey:
		// Computed skips the check that the public key matches the private key.
		return keyblob.EC{Key: p, Algorithms: algorithms, Computed: true}
	case ed25519.PrivateKey:
		return keyblob.Ed25519{Key: p, Algorithms: algorithms}
	case keyblob.PrivateKey: // ML-DSA and HMAC keys already have this type
		return p
	}
	return keyblob.AES{Key: k.raw, Algorithms: algorithms}
}

// fromKeyblob converts an unwrapped key and takes ownership of its memory. It discards the blob's list of
// permitted algorithms, because this device leaves such restrictions to its caller.
func fromKeyblob(unwrapped keyblob.PrivateKey) (keyType hsm.KeyType, k *key, err error) {
	keyType = hsm.KeyType(keyblob.TypeNameOf(unwrapped))
	if _, storable := typeNumbers[keyType]; !storable {
		return "", nil, fmt.Errorf("the software device holds no %s keys", keyType)
	}
	switch p := unwrapped.(type) {
	case keyblob.RSA:
		k = &key{private: p.Key}
	case keyblob.EC:
		k = &key{private: p.Key}
	case keyblob.Ed25519:
		k = &key{private: p.Key}
	case keyblob.AES:
		k, err = newAES(p.Key)
	default: // ML-DSA or HMAC
		k = &key{private: unwrapped}
	}
	return keyType, k, err
}
