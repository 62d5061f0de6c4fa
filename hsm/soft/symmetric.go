package soft

import (
	"context"
	"crypto"
	"crypto/hmac"
	"crypto/rand"
	"fmt"
	"hash"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// aesKey returns the AES key in a slot. It fails if size, the length of the input, exceeds maxSymmetricInput.
func (d *Device) aesKey(ctx context.Context, op string, slot hsm.Slot, size int) (*key, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	k, err := d.privateKey(op, slot)
	if err != nil {
		return nil, err
	}
	if k.block == nil {
		return nil, d.opError(op, hsm.ErrBadInput, "this operation requires an AES key")
	}
	if size > maxSymmetricInput {
		return nil, d.opError(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes are allowed", maxSymmetricInput))
	}
	return k, nil
}

// Seal encrypts plaintext with AES-GCM and also authenticates additional. The result consists of a random
// 12-byte nonce, the ciphertext and a 16-byte tag.
func (d *Device) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	const op = "seal"
	k, err := d.aesKey(ctx, op, slot, max(len(plaintext), len(additional)))
	if err != nil {
		return nil, err
	}
	return k.gcm.Seal(nil, nil, plaintext, additional), nil // k.gcm generates and prepends the nonce
}

// Open decrypts the result of [Device.Seal]. It returns [hsm.ErrDecryption] if authentication fails.
func (d *Device) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	const op = "open"
	const overhead = 12 + 16 // nonce and tag
	k, err := d.aesKey(ctx, op, slot, max(len(sealed)-overhead, len(additional)))
	if err != nil {
		return nil, err
	}
	plaintext, err := k.gcm.Open(nil, nil, sealed, additional)
	if err != nil {
		return nil, d.opError(op, hsm.ErrDecryption, "")
	}
	return plaintext, nil
}

// CMAC returns the 16-byte AES-CMAC of a message.
func (d *Device) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	k, err := d.aesKey(ctx, "CMAC", slot, len(message))
	if err != nil {
		return nil, err
	}
	mac := keyblob.CMAC(k.block, message)
	return mac[:], nil
}

// hmac implements [Device.Sign] for the HMAC key k. material is the value of k.private.
func (d *Device) hmac(k *key, material keyblob.HMAC, message []byte, options hsm.SignOptions) ([]byte, error) {
	const op = "sign"
	switch {
	case options.Scheme != hsm.HMAC || !keytype.IsHMACHash(options.Hash):
		return nil, d.opError(op, hsm.ErrBadInput, "an HMAC key requires scheme hmac with SHA-256, SHA-384 or SHA-512")
	case len(message) > maxSymmetricInput:
		return nil, d.opError(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes are allowed", maxSymmetricInput))
	}

	// Acquire the key's cached HMAC state exclusively. A concurrent call finds nil and creates its own.
	mac := k.idleMAC.Swap(nil)
	if mac == nil || mac.hash != options.Hash {
		mac = &keyedMAC{hmac.New(options.Hash.New, material.Key), options.Hash}
	}
	mac.Write(message)
	sum := mac.Sum(nil)
	mac.Reset()
	k.idleMAC.Store(mac)
	return sum, nil
}

// keyedMAC is an HMAC state that is reused between messages, because creating it takes longer than
// hashing a short message.
type keyedMAC struct {
	hash.Hash
	hash crypto.Hash
}

// Random returns n bytes from crypto/rand. It requires a login, and n must not exceed [hsm.MaxRandom].
func (d *Device) Random(ctx context.Context, n int) ([]byte, error) {
	const op = "random"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	d.mu.RLock()
	err := d.checkLoggedInLocked(op)
	d.mu.RUnlock()
	switch {
	case err != nil:
		return nil, err
	case n < 0:
		return nil, d.opError(op, hsm.ErrBadInput, "the number of bytes must not be negative")
	case n > hsm.MaxRandom:
		return nil, d.opError(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes are allowed", hsm.MaxRandom))
	}
	out := make([]byte, n)
	rand.Read(out)
	return out, nil
}
