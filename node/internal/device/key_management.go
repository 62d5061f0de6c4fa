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

// Generate makes a key in a slot that the caller has taken. It evicts keys if the new one does not fit. After an
// error the slot is released.
func (d *Device) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes) (hsm.Object, error) {
	return d.createWithEviction(ctx, slot, func(device hsm.Device) (hsm.Object, error) {
		d.generating.Add(1)
		defer d.generating.Add(-1)
		return device.Generate(ctx, slot, keyType, attributes)
	})
}

// IsGenerating reports whether the device is busy with a new key, so that uses are slow.
func (d *Device) IsGenerating() bool { return d.generating.Load() > 0 }

// Unwrap loads a wrapped key into a slot that the caller has taken. It evicts keys and releases the slot as Generate does.
func (d *Device) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	return d.createWithEviction(ctx, slot, func(device hsm.Device) (hsm.Object, error) { return device.Unwrap(ctx, slot, blob, attributes) })
}

// createWithEviction does an operation that puts an object into a slot that the caller has taken. If the device
// is out of memory, or holds a key that excludes the object, keys are evicted until the object fits.
// After an error the slot is released.
func (d *Device) createWithEviction(ctx context.Context, slot hsm.Slot, op func(hsm.Device) (hsm.Object, error)) (hsm.Object, error) {
	for {
		object, err := withLogin(ctx, d, op)
		if err == nil {
			d.slots.resetMemoryEvictions()
			return object, nil
		}
		if errors.Is(err, hsm.ErrFull) && d.slots.evictForMemory(ctx) == nil || d.slots.evictConflicting(ctx, err) {
			continue
		}
		d.slots.releaseAfterError(ctx, slot, err)
		return hsm.Object{}, err
	}
}

// Wrap returns the key in a slot that the caller has taken, encrypted under the DKEK as this kind of blob.
func (d *Device) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Wrap(ctx, slot, kind) })
}

// WrapPlain encrypts a key from outside under the DKEK, as this kind of blob. Only a software device can.
func (d *Device) WrapPlain(ctx context.Context, key keyblob.PrivateKey, kind string) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.(meteredDevice).wrapPlain(ctx, key, kind) })
}

// SignCSR signs the digest of a key's own certificate request. Unlike Operate, it does not verify the signature.
func (d *Device) SignCSR(ctx context.Context, key *loadedKey, digest []byte, options hsm.SignOptions) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Sign(ctx, key.Slot, digest, options) })
}

// Random asks the device for count random bytes.
func (d *Device) Random(ctx context.Context, count int) ([]byte, error) {
	return withLogin(ctx, d, func(device hsm.Device) ([]byte, error) { return device.Random(ctx, count) })
}

// ProveInScratch loads a version into the first slot of a scratch device with this DKEK, proves it, and deletes it. A card that was
// reset needs a new login, and gets it as the node's own device does, under the same record of rejected PINs.
func (d *Device) ProveInScratch(ctx context.Context, token hsm.Token, kcv dkek.KCV, key *fsm.Key, version *fsm.Version, public crypto.PublicKey) error {
	const slot = 1
	scratch := &Device{token: token, loginLock: wait.NewLock(), rejectedPINs: d.rejectedPINs}
	if _, err := withLogin(ctx, scratch, func(device hsm.Device) (hsm.Object, error) {
		return device.Unwrap(ctx, slot, version.BlobUnder(kcv), hsm.Attributes{Type: key.Type, Expected: public})
	}); err != nil {
		return fmt.Errorf("node: %s@%d does not come back: %w", key.Name, version.N, err)
	}
	err := scratch.ProveKey(ctx, slot, key, version, public)
	_, left := withLogin(ctx, scratch, func(device hsm.Device) (struct{}, error) { return struct{}{}, device.Delete(ctx, slot) })
	return errors.Join(err, left)
}
