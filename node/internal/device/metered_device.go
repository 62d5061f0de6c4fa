package device

import (
	"context"
	"crypto"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// meteredDevice is a device that reports every operation on keys, for the metrics.
type meteredDevice struct {
	hsm.Device
	observe func(operation string, failed bool, took time.Duration)
}

// meterCall does one operation and reports it, unless its caller cancelled it: that says nothing about the
// device. An operation whose time is over has failed.
func meterCall[T any](ctx context.Context, c meteredDevice, operation string, do func() (T, error)) (T, error) {
	started := time.Now()
	result, err := do()
	if !errors.Is(err, context.Canceled) || errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		c.observe(operation, err != nil, time.Since(started))
	}
	return result, err
}

func meterCallNoResult(ctx context.Context, c meteredDevice, operation string, do func() error) error {
	_, err := meterCall(ctx, c, operation, func() (struct{}, error) { return struct{}{}, do() })
	return err
}

func (c meteredDevice) Initialise(ctx context.Context, options hsm.InitOptions) error {
	return meterCallNoResult(ctx, c, "initialise", func() error { return c.Device.Initialise(ctx, options) })
}

func (c meteredDevice) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return meterCall(ctx, c, "import share", func() (hsm.DKEKStatus, error) { return c.Device.ImportShare(ctx, share) })
}

func (c meteredDevice) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes) (hsm.Object, error) {
	return meterCall(ctx, c, "generate", func() (hsm.Object, error) { return c.Device.Generate(ctx, slot, keyType, attributes) })
}

func (c meteredDevice) List(ctx context.Context) ([]hsm.Object, error) {
	return meterCall(ctx, c, "list", func() ([]hsm.Object, error) { return c.Device.List(ctx) })
}

// search lists a part of the device if that is an [hsm.Searcher], and otherwise all of it.
func (c meteredDevice) search(ctx context.Context, do func(hsm.Searcher) ([]hsm.Object, error)) ([]hsm.Object, error) {
	return meterCall(ctx, c, "list", func() ([]hsm.Object, error) {
		if device, ok := c.Device.(hsm.Searcher); ok {
			if objects, err := do(device); !errors.Is(err, hsm.ErrUnsupported) {
				return objects, err
			}
		}
		return c.Device.List(ctx)
	})
}

func (c meteredDevice) Delete(ctx context.Context, slot hsm.Slot) error {
	return meterCallNoResult(ctx, c, "delete", func() error { return c.Device.Delete(ctx, slot) })
}

func (c meteredDevice) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	return meterCall(ctx, c, "wrap", func() ([]byte, error) { return c.Device.Wrap(ctx, slot, kind) })
}

func (c meteredDevice) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	return meterCall(ctx, c, "unwrap", func() (hsm.Object, error) { return c.Device.Unwrap(ctx, slot, blob, attributes) })
}

// publicKeyOfBlob returns the public key of the key pair in a blob, if the device can tell it without
// keeping the key: see [soft.Device.PublicOf].
func (c meteredDevice) publicKeyOfBlob(ctx context.Context, blob []byte, keyType hsm.KeyType) (crypto.PublicKey, error) {
	device, ok := c.Device.(interface {
		PublicOf(ctx context.Context, blob []byte, keyType hsm.KeyType) (crypto.PublicKey, error)
	})
	if !ok {
		return nil, hsm.ErrUnsupported
	}
	return meterCall(ctx, c, "unwrap", func() (crypto.PublicKey, error) { return device.PublicOf(ctx, blob, keyType) })
}

func (c meteredDevice) wrapPlain(ctx context.Context, key keyblob.PrivateKey, kind string) ([]byte, error) {
	device, ok := c.Device.(keyblob.PlainWrapper)
	if !ok {
		return nil, hsm.ErrUnsupported
	}
	return meterCall(ctx, c, "wrap", func() ([]byte, error) { return device.WrapPlain(ctx, key, kind) })
}

func (c meteredDevice) Sync(ctx context.Context) error {
	return meterCallNoResult(ctx, c, "sync", func() error { return c.Device.Sync(ctx) })
}

func (c meteredDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	return meterCall(ctx, c, "sign", func() ([]byte, error) { return c.Device.Sign(ctx, slot, input, options) })
}

func (c meteredDevice) Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte, options hsm.DecryptOptions) ([]byte, error) {
	return meterCall(ctx, c, "decrypt", func() ([]byte, error) { return c.Device.Decrypt(ctx, slot, ciphertext, options) })
}

func (c meteredDevice) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	return meterCall(ctx, c, "ecdh", func() (*hsm.Secret, error) { return c.Device.ECDH(ctx, slot, peer) })
}

func (c meteredDevice) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	return meterCall(ctx, c, "seal", func() ([]byte, error) { return c.Device.Seal(ctx, slot, plaintext, additional) })
}

func (c meteredDevice) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	return meterCall(ctx, c, "open", func() ([]byte, error) { return c.Device.Open(ctx, slot, sealed, additional) })
}

func (c meteredDevice) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	return meterCall(ctx, c, "cmac", func() ([]byte, error) { return c.Device.CMAC(ctx, slot, message) })
}

func (c meteredDevice) Random(ctx context.Context, n int) ([]byte, error) {
	return meterCall(ctx, c, "random", func() ([]byte, error) { return c.Device.Random(ctx, n) })
}

func (c meteredDevice) Login(ctx context.Context, pin *hsm.Secret) error {
	return meterCallNoResult(ctx, c, "login", func() error { return c.Device.Login(ctx, pin) })
}
