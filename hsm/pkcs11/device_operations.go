//go:build pkcs11

package pkcs11

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// This file contains the methods of Device that query the token and operate on keys. They run in the parent
// process, and service.go handles their requests in the helper process that runs the vendor's module. A request
// or response carries a list of byte strings, its parts. A slot is the number by which the caller refers to a key.

// errBadResponse reports a malformed response. It should not occur, since the helper is the same executable.
var errBadResponse = errors.New("pkcs11: internal error: malformed response from the helper process")

// decodeJSON decodes a response that consists of one JSON value.
func decodeJSON(parts [][]byte, into any) error {
	if len(parts) != 1 {
		return errBadResponse
	}
	return json.Unmarshal(parts[0], into)
}

// Info returns the token's identity and state. It does not require a login.
func (d *Device) Info(ctx context.Context) (info hsm.Info, err error) {
	parts, err := d.call(ctx, "info", request{kind: reqInfo})
	if err != nil {
		return info, err
	}
	err = decodeJSON(parts, &info)
	return info, err
}

// Capabilities returns the token's key types, blob formats and size limits.
//
// The types can change with the first login, because many tokens can be tested only then. A type is omitted if the
// token cannot restore its keys and holds none. [Device.Generate] refuses every type that fails its test.
func (d *Device) Capabilities() hsm.Capabilities {
	c := d.summary.Capabilities
	c.Types = slices.DeleteFunc(slices.Clone(c.Types), func(t hsm.KeyType) bool { return !d.offers(t) })
	return c
}

// Weakness returns a warning about how the token fails to protect its keys, for use in [hsm.Token], or ""
// if no weakness was known when the token was opened. [Device.Inspect] makes a current and fuller check.
func (d *Device) Weakness() string { return d.summary.Weakness }

// Sync only checks that the Device is usable, because a token persists each change before it responds.
func (d *Device) Sync(ctx context.Context) error { return d.checkUsable(ctx, "sync") }

// callForBytes sends a request whose response is one byte string. It returns a copy and wipes the original.
func (d *Device) callForBytes(ctx context.Context, op string, r request) ([]byte, error) {
	parts, err := d.call(ctx, op, r)
	if err != nil {
		return nil, err
	}
	if len(parts) != 1 {
		return nil, errBadResponse
	}
	defer secret.Wipe(parts[0])
	return append(make([]byte, 0, len(parts[0])), parts[0]...), nil
}

// callForObject sends a request whose response describes one object.
func (d *Device) callForObject(ctx context.Context, op string, r request) (hsm.Object, error) {
	parts, err := d.call(ctx, op, r)
	if err != nil {
		return hsm.Object{}, err
	}
	objects, err := decodeObjects(parts)
	if err == nil && len(objects) != 1 {
		err = errBadResponse
	}
	if err != nil {
		return hsm.Object{}, fmt.Errorf("hsm: %s: %s: %w", op, d.name(), err)
	}
	return objects[0], nil
}

// Generate generates a key of type t in an empty slot. It first tests the type, unless that has passed before.
func (d *Device) Generate(ctx context.Context, slot hsm.Slot, t hsm.KeyType, a hsm.Attributes) (hsm.Object, error) {
	if err := d.requirePassedTest(ctx, t); err != nil {
		return hsm.Object{}, err
	}
	return d.callForObject(ctx, "generate",
		request{kind: reqGenerate, slot: slot, parts: [][]byte{[]byte(t), []byte(a.Label), a.Tag}})
}

// List returns the objects in the token, apart from the driver's own bookkeeping. The objects of other
// programs have slots above Info.Slots and no tag. They can be deleted by slot, and used if they are keys of
// a type that package hsm supports. They are omitted if the token is managed by its owner (Options.Initialised).
func (d *Device) List(ctx context.Context) ([]hsm.Object, error) {
	parts, err := d.call(ctx, "list", request{kind: reqList})
	if err != nil {
		return nil, err
	}
	return decodeObjects(parts)
}

// Delete deletes the object in slot.
func (d *Device) Delete(ctx context.Context, slot hsm.Slot) error {
	_, err := d.call(ctx, "delete", request{kind: reqDelete, slot: slot})
	return err
}

// Wrap exports the key in slot as a blob, encrypted under a key derived from the DKEK. kind must be empty or
// one of the token's BlobKinds. Except in a YubiHSM, wrapping a key again yields the same blob.
func (d *Device) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	if kinds := d.summary.Capabilities.BlobKinds; kind != "" && len(kinds) > 0 && !slices.Contains(kinds, kind) {
		return nil, d.fail("wrap", hsm.ErrUnsupported, fmt.Sprintf("this token wraps no key as %q", kind))
	}
	return d.callForBytes(ctx, "wrap", request{kind: reqWrap, slot: slot})
}

// Unwrap imports a wrapped key into an empty slot, and verifies that it is the key that the blob describes.
func (d *Device) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error) {
	if b, err := keyblob.ParseTokenBlob(blob); err == nil {
		if err := d.checkOffered("unwrap", hsm.KeyType(b.TypeName())); err != nil {
			return hsm.Object{}, err
		}
	}
	return d.callForObject(ctx, "unwrap",
		request{kind: reqUnwrap, slot: slot, parts: [][]byte{blob, []byte(a.Type), []byte(a.Label), a.Tag}})
}

// Sign signs input with the key in slot. input is the whole message for an Ed25519 or HMAC key, and
// otherwise a digest.
func (d *Device) Sign(ctx context.Context, slot hsm.Slot, input []byte, o hsm.SignOptions) ([]byte, error) {
	return d.callForBytes(ctx, "sign",
		request{kind: reqSign, slot: slot, number: uint32(o.Hash), parts: [][]byte{input, []byte(o.Scheme)}})
}

// Decrypt decrypts ciphertext with the RSA key in slot. It reports an invalid ciphertext as
// [hsm.ErrDecryption], without revealing what is wrong with the padding.
func (d *Device) Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte, o hsm.DecryptOptions) ([]byte, error) {
	return d.callForBytes(ctx, "decrypt", request{kind: reqDecrypt, slot: slot, number: uint32(o.Hash),
		parts: [][]byte{ciphertext, []byte(o.Scheme), o.Label}})
}

// ECDH returns the secret shared by the key in slot and peer, which must be a point on the key's curve.
func (d *Device) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	shared, err := d.callForBytes(ctx, "ECDH", request{kind: reqECDH, slot: slot, parts: [][]byte{peer}})
	if err != nil {
		return nil, err
	}
	return hsm.NewSecret(shared), nil
}

// Seal encrypts plaintext and authenticates the additional data with AES-GCM, using the key in slot.
func (d *Device) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	return d.callForBytes(ctx, "seal", request{kind: reqSeal, slot: slot, parts: [][]byte{plaintext, additional}})
}

// Open authenticates and decrypts the output of [Device.Seal].
func (d *Device) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	return d.callForBytes(ctx, "open", request{kind: reqUnseal, slot: slot, parts: [][]byte{sealed, additional}})
}

// CMAC returns the 16-byte AES-CMAC of a message.
func (d *Device) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	return d.callForBytes(ctx, "CMAC", request{kind: reqCMAC, slot: slot, parts: [][]byte{message}})
}

// Random returns n bytes from the token's random number generator. n must be between 0 and [hsm.MaxRandom].
func (d *Device) Random(ctx context.Context, n int) ([]byte, error) {
	const op = "random"
	// The request is sent even if n is invalid, so an error about the token's state takes precedence.
	clamped := min(max(n, 0), hsm.MaxRandom)
	out, err := d.callForBytes(ctx, op, request{kind: reqRandom, number: uint32(clamped)})
	switch {
	case err != nil:
		return nil, err
	case n < 0:
		return nil, d.fail(op, hsm.ErrBadInput, "the number of bytes must not be negative")
	case n > hsm.MaxRandom:
		return nil, d.fail(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes", hsm.MaxRandom))
	}
	return out, nil
}
