package smartcard

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// These values of the command parameter P2 select the algorithm of an AES command.
const (
	algorithmCBCEncrypt = 0x10
	algorithmCMAC       = 0x18
)

// cardBlock implements cipher.Block with an AES key in the card, so that the driver can build GCM on the card's CBC
// command. CBC of a single block with a zero initialisation vector is plain AES.
//
// A cipher.Block cannot return errors, so the caller must check err afterwards. After the first error, no more commands
// are sent and the output is invalid.
type cardBlock struct {
	device *Device
	ctx    context.Context // the context of the single call that uses this block
	op     string
	slot   hsm.Slot
	err    error
}

func (b *cardBlock) BlockSize() int { return aes.BlockSize }

func (b *cardBlock) Encrypt(dst, src []byte) {
	if b.err != nil {
		return
	}
	command := cipherCommand(b.slot, algorithmCBCEncrypt, src[:aes.BlockSize])
	out, err := b.device.executeWithKey(b.ctx, b.op, b.slot, command)
	switch {
	case err != nil:
		b.err = err
	case len(out) != aes.BlockSize:
		b.err = b.device.fail(b.op, hsm.ErrUnsupported, "the card's answer is not an AES block")
	default:
		copy(dst, out)
	}
}

// Decrypt is required by cipher.Block, but GCM never calls it.
func (b *cardBlock) Decrypt(_, _ []byte) {
	b.err = b.device.fail(b.op, hsm.ErrUnsupported, "")
}

func cipherCommand(slot hsm.Slot, algorithm byte, data []byte) apdu {
	return apdu{
		class: classVendor, instruction: insAES, p1: byte(slot), p2: algorithm,
		data: data, responseLen: maxShortResponse, readOnly: true,
	}
}

// beginSymmetric locks the card, and checks that slot holds an AES key and that the input size is within limit. It
// returns the key as a block cipher. On success, the caller must call done to unlock the card.
func (d *Device) beginSymmetric(
	ctx context.Context, op string, slot hsm.Slot, size, limit int,
) (done func(), block *cardBlock, err error) {
	object, done, err := d.beginWithKey(ctx, op, slot)
	if err != nil {
		return nil, nil, err
	}
	switch {
	case !object.Type.Symmetric():
		err = d.fail(op, hsm.ErrBadInput, "this operation requires an AES key")
	case size > limit:
		err = d.fail(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes are allowed", limit))
	}
	if err != nil {
		done()
		return nil, nil, err
	}
	return done, &cardBlock{device: d, ctx: ctx, op: op, slot: slot}, nil
}

// Seal encrypts plaintext with AES-GCM, and returns the nonce followed by the ciphertext and tag. The card performs
// the AES operations, which takes one command for every 16 bytes, plus two. The host learns the GCM hash key, which
// allows it to forge messages but not to decrypt them.
func (d *Device) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	const op = "seal"
	done, block, err := d.beginSymmetric(ctx, op, slot, max(len(plaintext), len(additional)), maxSeal)
	if err != nil {
		return nil, err
	}
	defer done()
	gcm, err := block.newGCM()
	if err != nil {
		return nil, err
	}
	nonce := make([]byte, gcm.NonceSize())
	rand.Read(nonce)
	sealed := gcm.Seal(nonce, nonce, plaintext, additional)
	if block.err != nil {
		return nil, block.err
	}
	return sealed, nil
}

// Open decrypts the output of [Device.Seal]. It verifies the tag before it decrypts the ciphertext.
func (d *Device) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	const op = "open"
	const nonceSize, tagSize = 12, 16
	done, block, err := d.beginSymmetric(ctx, op, slot, max(len(sealed)-nonceSize-tagSize, len(additional)), maxSeal)
	if err != nil {
		return nil, err
	}
	defer done()
	if len(sealed) < nonceSize+tagSize {
		return nil, d.fail(op, hsm.ErrDecryption, "")
	}
	gcm, err := block.newGCM()
	if err != nil {
		return nil, err
	}
	plaintext, err := gcm.Open(nil, sealed[:nonceSize], sealed[nonceSize:], additional)
	switch {
	case block.err != nil:
		return nil, block.err
	case err != nil:
		return nil, d.fail(op, hsm.ErrDecryption, "")
	}
	return plaintext, nil
}

// newGCM returns b in GCM mode. This already sends a command to the card, to derive the hash key.
func (b *cardBlock) newGCM() (cipher.AEAD, error) {
	gcm, err := cipher.NewGCM(b)
	if b.err != nil {
		return nil, b.err
	}
	if err != nil {
		return nil, b.device.fail(b.op, hsm.ErrUnsupported, err.Error())
	}
	return gcm, nil
}
