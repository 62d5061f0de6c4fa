package smartcard

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/rsa"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/internal/rsapad"
)

// Decrypt decrypts ciphertext with the RSA key in slot. The card performs the raw private key operation, and the
// driver removes the padding in constant time. An invalid ciphertext causes [hsm.ErrDecryption], without a reason.
func (d *Device) Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte, o hsm.DecryptOptions) ([]byte, error) {
	const op = "decrypt"
	object, done, err := d.beginWithKey(ctx, op, slot)
	if err != nil {
		return nil, err
	}
	defer done()
	public, ok := object.Public.(*rsa.PublicKey)
	if !ok {
		return nil, d.fail(op, hsm.ErrBadInput, "this type of decryption requires an RSA key")
	}
	oaep := o.Scheme == hsm.OAEP && hashAvailable(o.Hash)
	pkcs1 := o.Scheme == hsm.PKCS1v15 && o.Hash == 0
	if !oaep && !pkcs1 {
		return nil, d.fail(op, hsm.ErrBadInput,
			"RSA decryption requires scheme pkcs1v15 without a hash, or oaep with a hash")
	}
	// The ciphertext must be as long as the modulus, and numerically smaller. For big-endian numbers of equal length,
	// comparing the bytes compares the values.
	if len(ciphertext) != public.Size() || bytes.Compare(ciphertext, public.N.Bytes()) >= 0 {
		return nil, d.fail(op, hsm.ErrDecryption, "")
	}

	command := apdu{
		class: classVendor, instruction: insDecipher, p1: byte(slot), p2: algorithmRSADecrypt,
		data: ciphertext, responseLen: anyLength, readOnly: true,
	}
	padded, err := d.executeRSA(ctx, op, slot, command, public.Size())
	if err != nil {
		return nil, err
	}
	defer wipe(padded)
	var message []byte
	if oaep {
		message, ok = rsapad.OpenOAEP(padded, o.Hash, o.Label)
	} else {
		message, ok = rsapad.OpenPKCS1(padded)
	}
	if !ok {
		return nil, d.fail(op, hsm.ErrDecryption, "")
	}
	return bytes.Clone(message), nil
}

// ECDH returns the shared secret of the EC key in slot and the point peer, which must be on the key's curve.
func (d *Device) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	const op = "ECDH"
	object, done, err := d.beginWithKey(ctx, op, slot)
	if err != nil {
		return nil, err
	}
	defer done()
	public, ok := object.Public.(*ecdsa.PublicKey)
	if !ok {
		return nil, d.fail(op, hsm.ErrBadInput, "ECDH requires an ECDSA key")
	}
	// Do not rely on the card to validate the point: a card that accepts invalid points leaks its key bit by bit.
	if _, err := cvc.ParsePoint(public.Curve, peer); err != nil {
		return nil, d.fail(op, hsm.ErrBadInput, "the peer's public key is not a point on the key's curve")
	}

	command := apdu{
		class: classVendor, instruction: insDecipher, p1: byte(slot), p2: algorithmECDH,
		data: peer, responseLen: anyLength, readOnly: true,
	}
	response, err := d.executeWithKey(ctx, op, slot, command)
	if err != nil {
		return nil, err
	}
	defer wipe(response)
	fieldSize := (public.Curve.Params().BitSize + 7) / 8
	x, ok := parseSharedSecret(response, fieldSize)
	if !ok {
		return nil, d.fail(op, hsm.ErrUnsupported, "the card's answer is not a point")
	}
	return hsm.NewSecret(bytes.Clone(x)), nil
}

// parseSharedSecret returns the X coordinate, of size bytes, from an ECDH response. A card may respond with
// either 04 || X || Y or 04 || X.
func parseSharedSecret(response []byte, size int) ([]byte, bool) {
	if (len(response) != 1+size && len(response) != 1+2*size) || response[0] != 4 {
		return nil, false
	}
	return response[1 : 1+size], true
}
