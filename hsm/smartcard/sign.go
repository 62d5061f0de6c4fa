package smartcard

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	_ "crypto/md5" // hashes that PKCS#1, PSS and OAEP may use
	"crypto/rsa"
	"crypto/sha1"
	_ "crypto/sha256"
	_ "crypto/sha3"
	_ "crypto/sha512"
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/internal/rsapad"
)

// These identifiers select the algorithm in parameter P2 of the SIGN and DECIPHER commands.
const (
	algorithmRSARaw     = 0x20
	algorithmRSADecrypt = 0x21
	algorithmECDSA      = 0x70
	algorithmECDH       = 0x80
)

// hashAvailable reports whether h is a valid hash that is linked into this program.
func hashAvailable(h crypto.Hash) bool { return h > 0 && h <= crypto.BLAKE2b_512 && h.Available() }

func signCommand(slot hsm.Slot, algorithm byte, input []byte) apdu {
	return apdu{
		class: classVendor, instruction: insSign, p1: byte(slot), p2: algorithm,
		data: input, responseLen: anyLength, readOnly: true,
	}
}

// ecdsaCommand returns the command for an ECDSA signature. It adjusts the digest in two ways that do not affect the
// signature. A digest longer than the curve's field is truncated, as ECDSA specifies (FIPS 186-5, section 6.4.1),
// because a card may not do so. A digest shorter than SHA-1's is padded with leading zeros, because a card may
// reject it.
func ecdsaCommand(slot hsm.Slot, public *ecdsa.PublicKey, digest []byte) apdu {
	fieldSize := (public.Curve.Params().BitSize + 7) / 8
	digest = digest[:min(len(digest), fieldSize)]
	if padding := sha1.Size - len(digest); padding > 0 {
		digest = append(make([]byte, padding), digest...)
	}
	return signCommand(slot, algorithmECDSA, digest)
}

// beginWithKey locks the card, checks the login and looks up the key in slot. On success, the caller must call done to
// unlock the card.
func (d *Device) beginWithKey(
	ctx context.Context, op string, slot hsm.Slot,
) (object hsm.Object, done func(), err error) {
	if done, err = d.beginLoggedIn(ctx, op); err != nil {
		return hsm.Object{}, nil, err
	}
	if object, err = d.lookupKey(ctx, op, slot); err != nil {
		done()
		return hsm.Object{}, nil, err
	}
	return object, done, nil
}

// Sign signs a digest with an ECDSA or RSA key. For RSA, the driver applies the padding and the card performs only the
// raw private-key operation, so one command supports both PSS and PKCS #1 v1.5 with any hash.
func (d *Device) Sign(ctx context.Context, slot hsm.Slot, input []byte, o hsm.SignOptions) ([]byte, error) {
	const op = "sign"
	object, done, err := d.beginWithKey(ctx, op, slot)
	if err != nil {
		return nil, err
	}
	defer done()
	if o.Hash != 0 && (!hashAvailable(o.Hash) || o.Hash.Size() != len(input)) {
		return nil, d.fail(op, hsm.ErrBadInput, "the input length must equal the digest size of a supported hash")
	}
	switch public := object.Public.(type) {
	case *ecdsa.PublicKey:
		if o.Scheme != hsm.ECDSA || o.Hash == 0 {
			return nil, d.fail(op, hsm.ErrBadInput, "an ECDSA key requires scheme ecdsa and a hash")
		}
		return d.executeWithKey(ctx, op, slot, ecdsaCommand(slot, public, input))
	case *rsa.PublicKey:
		padded, err := rsapad.Pad(public, input, o)
		if err != nil {
			return nil, d.fail(op, hsm.ErrBadInput, err.Error())
		}
		return d.executeRSA(ctx, op, slot, signCommand(slot, algorithmRSARaw, padded), public.Size())
	}
	return nil, d.fail(op, hsm.ErrBadInput, "this type of key cannot sign: use an RSA or ECDSA key")
}

// executeWithKey is like execute, but evicts the key in slot from the cache if the card no longer has it.
func (d *Device) executeWithKey(ctx context.Context, op string, slot hsm.Slot, a apdu) ([]byte, error) {
	data, err := d.execute(ctx, op, a)
	if errors.Is(err, hsm.ErrNoKey) {
		delete(d.keyCache, slot)
	}
	return data, err
}

// executeRSA performs a raw RSA operation and returns exactly size bytes. It restores leading zeros, which a card
// may omit.
func (d *Device) executeRSA(ctx context.Context, op string, slot hsm.Slot, a apdu, size int) ([]byte, error) {
	out, err := d.executeWithKey(ctx, op, slot, a)
	if err != nil {
		return nil, err
	}
	defer wipe(out)
	if len(out) > size {
		return nil, d.fail(op, hsm.ErrUnsupported, "the card's answer is longer than the modulus")
	}
	full := make([]byte, size)
	copy(full[size-len(out):], out)
	return full, nil
}

// selfSign signs the SHA-256 digest of a key's own certificate request, in the signature format of package cvc.
func (d *Device) selfSign(
	ctx context.Context, op string, slot hsm.Slot, public crypto.PublicKey, digest []byte,
) ([]byte, error) {
	if p, ok := public.(*ecdsa.PublicKey); ok {
		der, err := d.execute(ctx, op, ecdsaCommand(slot, p, digest))
		if err != nil {
			return nil, err
		}
		return cvc.Plain(p.Curve, der) // converts DER to r || s
	}
	size := public.(*rsa.PublicKey).Size()
	padded, err := rsapad.PKCS1(size, crypto.SHA256, digest)
	if err != nil {
		return nil, err
	}
	return d.executeRSA(ctx, op, slot, signCommand(slot, algorithmRSARaw, padded), size)
}
