package keyblob

import (
	"crypto/aes"
	"crypto/cipher"
	"encoding/binary"
	"errors"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// This file implements AES key wrap with padding (RFC 5649), which PKCS#11 calls CKM_AES_KEY_WRAP_KWP.

const (
	halfBlock      = aes.BlockSize / 2 // the algorithm works on 64-bit units
	keyWrapMagic   = 0xA65959A6        // the first half of the initial value (RFC 5649, section 3)
	keyWrapRounds  = 6
	maxWrappedKey  = MaxBlob
	minWrappedSize = aes.BlockSize
)

// WrappedSize returns the length of the result of [WrapKey] for a plaintext of n bytes.
func WrappedSize(n int) int { return halfBlock + (n+halfBlock-1)/halfBlock*halfBlock }

// WrapKey encrypts plaintext with AES key wrap with padding (RFC 5649), which is deterministic. block
// must be an AES cipher, and plaintext must be 1 to [MaxBlob] bytes long.
func WrapKey(block cipher.Block, plaintext []byte) ([]byte, error) {
	if len(plaintext) < 1 || len(plaintext) > maxWrappedKey {
		return nil, errors.New("keyblob: wrap key: a key has 1 to 4,096 bytes")
	}
	out := make([]byte, WrappedSize(len(plaintext)))
	binary.BigEndian.PutUint32(out, keyWrapMagic)
	binary.BigEndian.PutUint32(out[4:], uint32(len(plaintext)))
	copy(out[halfBlock:], plaintext)
	if len(out) == aes.BlockSize { // a key of up to 8 bytes is a special case (RFC 5649, section 4.1)
		block.Encrypt(out, out)
		return out, nil
	}

	// RFC 3394 makes several rounds over the 64-bit units of the key. Each step encrypts b, whose second half
	// is the current unit. The first half is the integrity register: it starts as the initial value (the magic
	// number and the length), and is carried from step to step.
	var b [aes.BlockSize]byte
	copy(b[:], out[:halfBlock])
	step := uint64(0)
	for range keyWrapRounds {
		for at := halfBlock; at < len(out); at += halfBlock {
			copy(b[halfBlock:], out[at:])
			block.Encrypt(b[:], b[:])
			step++
			xorStep(&b, step)
			copy(out[at:], b[halfBlock:])
		}
	}
	copy(out, b[:halfBlock])
	return out, nil
}

// UnwrapKey reverses [WrapKey]. Its only error is [ErrDamaged], because a wrong wrapping key cannot be
// distinguished from damage. The caller must wipe the result.
func UnwrapKey(block cipher.Block, wrapped []byte) ([]byte, error) {
	if len(wrapped) < minWrappedSize || len(wrapped) > WrappedSize(maxWrappedKey) || len(wrapped)%halfBlock != 0 {
		return nil, ErrDamaged
	}
	out := clone(wrapped)
	if len(out) == aes.BlockSize {
		block.Decrypt(out, out)
	} else {
		// Run the steps of WrapKey backwards.
		var b [aes.BlockSize]byte
		copy(b[:], out[:halfBlock])
		step := uint64(keyWrapRounds * (len(out)/halfBlock - 1))
		for range keyWrapRounds {
			for at := len(out) - halfBlock; at > 0; at -= halfBlock {
				copy(b[halfBlock:], out[at:])
				xorStep(&b, step)
				step--
				block.Decrypt(b[:], b[:])
				copy(out[at:], b[halfBlock:])
			}
		}
		copy(out, b[:halfBlock])
		secret.Wipe(b[:])
	}
	n, ok := unpaddedLength(out)
	if !ok {
		secret.Wipe(out)
		return nil, ErrDamaged
	}
	return out[halfBlock : halfBlock+n], nil
}

// xorStep XORs the step counter into the integrity register, which is the first half of b.
func xorStep(b *[aes.BlockSize]byte, step uint64) {
	binary.BigEndian.PutUint64(b[:], binary.BigEndian.Uint64(b[:])^step)
}

// unpaddedLength returns the length of the key in the decrypted data out, and reports whether the
// initial value and the zero padding are valid.
//
// out consists of the magic number (4 bytes), the key's length n (4 bytes), the key, and 0 to 7 bytes of padding.
// n is invalid if it implies any other amount of padding.
func unpaddedLength(out []byte) (int, bool) {
	n, paddedLen := int64(binary.BigEndian.Uint32(out[4:])), int64(len(out)-halfBlock)
	if binary.BigEndian.Uint32(out) != keyWrapMagic || n <= paddedLen-halfBlock || n > paddedLen {
		return 0, false
	}
	padding := byte(0)
	for _, b := range out[halfBlock+n:] {
		padding |= b
	}
	return int(n), padding == 0
}
