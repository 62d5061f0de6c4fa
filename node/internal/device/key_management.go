package device

import (
	"context"
	"crypto"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file contains the device calls with which other packages create, import and export keys. Each logs
// in to the device if necessary. A claimed slot is one that the caller owns exclusively, usually after
// [SlotTable.Allocate]. The caller ends its claim by recording in the [SlotTable] what the slot now holds.
//
// To evict a key is to delete it from the device in order to make room. It can be loaded again from its
// wrapped key, which the code calls a blob.

// Generate generates a key in a claimed slot, evicting other keys if it does not fit. On failure,
// Generate ends the caller's claim.
func (d *Device) Generate(
	ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes,
) (hsm.Object, error) {
	return d.createWithEviction(ctx, slot, func(device hsm.Device) (hsm.Object, error) {
		d.generating.Add(1)
		defer d.generating.Add(-1)
		return device.Generate(ctx, slot, keyType, attributes)
	})
}

// IsGenerating reports whether the device is generating a key, which can delay other operations.
func (d *Device) IsGenerating() bool { return d.generating.Load() > 0 }

// Unwrap loads a wrapped key into a claimed slot, evicting other keys if it does not fit. On
// failure, Unwrap ends the caller's claim.
func (d *Device) Unwrap(
	ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes,
) (hsm.Object, error) {
	return d.createWithEviction(ctx, slot, func(device hsm.Device) (hsm.Object, error) {
		return device.Unwrap(ctx, slot, blob, attributes)
	})
}

// createWithEviction calls create, which puts an object into the claimed slot. The device may refuse the
// object because it is out of memory, or because it holds a conflicting key (in a YubiHSM, one with the
// same object number). createWithEviction then evicts a key and tries again. On failure, it ends the
// claim.
func (d *Device) createWithEviction(
	ctx context.Context, slot hsm.Slot, create func(hsm.Device) (hsm.Object, error),
) (hsm.Object, error) {
	for {
		object, err := withLogin(ctx, d, create)
		if err == nil {
			d.slots.resetMemoryEvictions() // restarts the count that limits evictions in a row
			return object, nil
		}
		if retry := d.slots.tryMakeRoom(ctx, err); retry {
			continue
		}
		d.slots.releaseAfterError(ctx, slot, err)
		return hsm.Object{}, err
	}
}

// Wrap returns the key in slot, wrapped under the DKEK. blobKind selects the format from
// [hsm.Capabilities.BlobKinds], or is "" for the device's default. The caller must ensure that the
// slot is not reused meanwhile, usually by claiming it.
func (d *Device) Wrap(ctx context.Context, slot hsm.Slot, blobKind string) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Wrap(ctx, slot, blobKind) })
}

// WrapPlain wraps a plaintext key under the DKEK, in the format blobKind, so that it can be
// imported. Only a software device supports this; others return [hsm.ErrUnsupported].
func (d *Device) WrapPlain(ctx context.Context, key keyblob.PrivateKey, blobKind string) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
		return device.(meteredDevice).wrapPlain(ctx, key, blobKind)
	})
}

// SignCSR signs the digest of the certificate request that accompanies an exported key. Unlike
// [Device.PerformOperation], it does not verify the signature.
func (d *Device) SignCSR(ctx context.Context, key *loadedKey, digest []byte, options hsm.SignOptions) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) {
		return device.Sign(ctx, key.Slot, digest, options)
	})
}

// Random returns count random bytes from the device's generator.
func (d *Device) Random(ctx context.Context, count int) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Random(ctx, count) })
}

// ProveInScratch checks that a key version can be restored from its blob. It unwraps the blob into
// the first slot of a scratch device, tests that the result is the expected key ([Device.ProveKey]), and
// deletes it. token is the scratch device, and kcv is the check value of the DKEK that it holds.
func (d *Device) ProveInScratch(
	ctx context.Context, token hsm.Token, kcv dkek.KCV, key *fsm.Key, version *fsm.Version, public crypto.PublicKey,
) error {
	const slot = 1
	// A card loses its login when it is reset. withLogin and ProveKey log in again in that case, but they
	// require a Device. So wrap token in a Device that has only the fields that a login needs.
	scratch := &Device{token: token, loginLock: wait.NewLock(), rejectedPINs: d.rejectedPINs}
	_, err := withLogin(ctx, scratch, func(device hsm.Device) (hsm.Object, error) {
		return device.Unwrap(ctx, slot, version.BlobUnder(kcv), hsm.Attributes{Type: key.Type, Expected: public})
	})
	if err != nil {
		return fmt.Errorf("node: %s@%d does not come back: %w", key.Name, version.N, err)
	}
	proveErr := scratch.ProveKey(ctx, slot, key, version, public)
	_, deleteErr := withLogin(ctx, scratch, func(device hsm.Device) (struct{}, error) {
		return struct{}{}, device.Delete(ctx, slot)
	})
	return errors.Join(proveErr, deleteErr)
}
