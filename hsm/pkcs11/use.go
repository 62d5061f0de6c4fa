//go:build pkcs11

package pkcs11

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// errBadResponse would mean that the helper is another program, which cannot happen.
var errBadResponse = errors.New("pkcs11: the helper's answer is malformed")

// decodeJSON reads an answer that consists of one JSON value.
func decodeJSON(parts [][]byte, into any) error {
	if len(parts) != 1 {
		return errBadResponse
	}
	return json.Unmarshal(parts[0], into)
}

// Info identifies the token and says what state it is in.
func (d *Device) Info(ctx context.Context) (info hsm.Info, err error) {
	parts, err := d.call(ctx, "info", request{kind: reqInfo})
	if err == nil {
		err = decodeJSON(parts, &info)
	}
	return info, err
}

// Capabilities reports what the token can do with its mechanisms.
func (d *Device) Capabilities() hsm.Capabilities {
	c := d.about.Capabilities
	c.Types = slices.DeleteFunc(slices.Clone(c.Types), isDisabled)
	return c
}

// Weakness says why this token protects less than it could, in words for hsm.Token. It is what
// was known when the token was opened: see [Device.Inspect].
func (d *Device) Weakness() string { return d.about.Weakness }

// Sync returns at once: a token stores before it answers.
func (d *Device) Sync(ctx context.Context) error { return d.checkUsable(ctx, "sync") }

// callForBytes sends a request whose answer is one string of bytes. It wipes the frame of the answer.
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

// Generate makes a key in an empty slot.
func (d *Device) Generate(ctx context.Context, slot hsm.Slot, t hsm.KeyType, a hsm.Attributes) (hsm.Object, error) {
	return d.callForObject(ctx, "generate", request{kind: reqGenerate, slot: slot, parts: [][]byte{[]byte(t), []byte(a.Label), a.Tag}})
}

// List returns every object in the token. Those of other programs have slots beyond Info.Slots and no
// tag. They can be deleted by their slot, and used if they are keys of a type that hsm knows. With
// Options.Initialised they are left out.
func (d *Device) List(ctx context.Context) ([]hsm.Object, error) {
	parts, err := d.call(ctx, "list", request{kind: reqList})
	if err != nil {
		return nil, err
	}
	return decodeObjects(parts)
}

// Delete empties a slot.
func (d *Device) Delete(ctx context.Context, slot hsm.Slot) error {
	_, err := d.call(ctx, "delete", request{kind: reqDelete, slot: slot})
	return err
}

// Wrap returns a key's blob. Except in a YubiHSM, it is always the same for one key.
func (d *Device) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	if kinds := d.about.Capabilities.BlobKinds; kind != "" && len(kinds) > 0 && !slices.Contains(kinds, kind) {
		return nil, d.fail("wrap", hsm.ErrUnsupported, fmt.Sprintf("this token wraps no key as %q", kind))
	}
	return d.callForBytes(ctx, "wrap", request{kind: reqWrap, slot: slot})
}

// Unwrap puts a wrapped key into an empty slot, and checks that it belongs to its public key.
func (d *Device) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error) {
	return d.callForObject(ctx, "unwrap", request{kind: reqUnwrap, slot: slot, parts: [][]byte{blob, []byte(a.Type), []byte(a.Label), a.Tag}})
}

// Sign signs a digest, or a message with Ed25519.
func (d *Device) Sign(ctx context.Context, slot hsm.Slot, input []byte, o hsm.SignOptions) ([]byte, error) {
	return d.callForBytes(ctx, "sign", request{kind: reqSign, slot: slot, number: uint32(o.Hash), parts: [][]byte{input, []byte(o.Scheme)}})
}

// Decrypt decrypts with an RSA key. It does not say why it failed.
func (d *Device) Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte, o hsm.DecryptOptions) ([]byte, error) {
	return d.callForBytes(ctx, "decrypt", request{kind: reqDecrypt, slot: slot, number: uint32(o.Hash), parts: [][]byte{ciphertext, []byte(o.Scheme), o.Label}})
}

// ECDH agrees with a peer's point on the key's own curve.
func (d *Device) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	shared, err := d.callForBytes(ctx, "ECDH", request{kind: reqECDH, slot: slot, parts: [][]byte{peer}})
	if err != nil {
		return nil, err
	}
	return hsm.NewSecret(shared), nil
}

// Seal encrypts with AES-GCM.
func (d *Device) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	return d.callForBytes(ctx, "seal", request{kind: reqSeal, slot: slot, parts: [][]byte{plaintext, additional}})
}

// Open reverses Seal.
func (d *Device) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	return d.callForBytes(ctx, "open", request{kind: reqUnseal, slot: slot, parts: [][]byte{sealed, additional}})
}

// CMAC returns the 16-byte AES-CMAC of a message.
func (d *Device) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	return d.callForBytes(ctx, "CMAC", request{kind: reqCMAC, slot: slot, parts: [][]byte{message}})
}

// Random returns n bytes from the token's generator.
func (d *Device) Random(ctx context.Context, n int) ([]byte, error) {
	const op = "random"
	clamped := min(max(n, 0), hsm.MaxRandom)
	out, err := d.callForBytes(ctx, op, request{kind: reqRandom, number: uint32(clamped)})
	switch {
	case err != nil:
		return nil, err
	case n < 0:
		return nil, d.fail(op, hsm.ErrBadInput, "a negative number of bytes")
	case n > hsm.MaxRandom:
		return nil, d.fail(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes", hsm.MaxRandom))
	}
	return out, nil
}
