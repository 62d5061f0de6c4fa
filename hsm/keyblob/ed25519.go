package keyblob

import (
	"crypto/ed25519"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// ed25519Bits is the size field of an Ed25519 blob.
const ed25519Bits = 255

// encode validates the key, and appends its size, seed and public key to the plaintext of a blob.
func (k Ed25519) encode(w *writer) error {
	if len(k.Key) != ed25519.PrivateKeySize {
		return fmt.Errorf("%w: a key of %d bytes", ErrMalformed, len(k.Key))
	}
	if err := checkEd25519(k.Key); err != nil {
		return err
	}
	w.uint16(ed25519Bits)
	w.lengthPrefixed(k.Key[:ed25519.SeedSize])
	w.lengthPrefixed(k.Key[ed25519.SeedSize:])
	return nil
}

// decodeEd25519 reverses Ed25519.encode. The caller has already read size from r.
func decodeEd25519(r *reader, size int, algorithms []byte) (PrivateKey, error) {
	if size != ed25519Bits {
		return nil, fmt.Errorf("%w: size %d", ErrUnsupported, size)
	}
	seed := r.lengthPrefixed(ed25519.SeedSize, "seed")
	public := r.lengthPrefixed(ed25519.PublicKeySize, "public key")
	if err := r.checkPadding(); err != nil { // also reports a failed read
		return nil, err
	}
	if len(seed) != ed25519.SeedSize || len(public) != ed25519.PublicKeySize {
		return nil, fmt.Errorf("%w: seed and public key have 32 bytes", ErrMalformed)
	}
	key := make(ed25519.PrivateKey, 0, ed25519.PrivateKeySize)
	key = append(append(key, seed...), public...)
	if err := checkEd25519(key); err != nil {
		secret.Wipe(key)
		return nil, err
	}
	return Ed25519{Key: key, Algorithms: algorithms}, nil
}

// checkEd25519 returns an error if the public half of key does not match its seed. Signing with such
// a key could reveal the private scalar.
func checkEd25519(key ed25519.PrivateKey) error {
	computed := ed25519.NewKeyFromSeed(key[:ed25519.SeedSize])
	defer secret.Wipe(computed)
	if !equal(computed, key) {
		return fmt.Errorf("%w: public key does not belong to the seed", ErrMalformed)
	}
	return nil
}
